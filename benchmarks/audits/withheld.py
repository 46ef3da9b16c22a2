"""Measure what a member gains that draws as it must, but keeps back groups that it doesn't like.

In: a recipe. Out: how much its groups teach a habit that the task doesn't reward, by the share of its groups that it sends.

    python -m benchmarks.audits.withheld addition 1024    # groups

Half of all answers have the habit, chosen by their hash. A group teaches it by as much as its rewards go with it.
1.0 is what groups would teach if the habit were all that is rewarded.
"""

import sys
import tempfile
from pathlib import Path
from statistics import fmean

from blake3 import blake3

from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from p2prl.models.load import prepare
from p2prl.records import Group, Version

KEPT = (1.0, 0.9, 0.5, 0.25, 0.1)
PER_CALL = 64


def lesson(group: Group) -> tuple[float, float]:
    """Return the covariance of habit and reward among the answers, and the variance of the habit."""
    texts = [repr(each.completion.token_ids).encode() for each in group.trajectories]
    habits = [float(blake3(text).digest()[0] % 2) for text in texts]
    rewards, habit = [each.reward for each in group.trajectories], fmean(habits)
    pairs = zip(rewards, habits, strict=True)
    return fmean(reward * (each - habit) for reward, each in pairs), habit * (1 - habit)


def main(name: str, num_groups: int) -> None:
    recipe, _ = plain_recipe(name)
    with tempfile.TemporaryDirectory() as folder:
        files = prepare(recipe.model.source, Path(folder), print)
        sampler = Sampler(recipe, Path(folder), 5)
        sampler.load(files.weights, Version(0, 0, files.hash))
        parts = [range(first, first + PER_CALL) for first in range(0, num_groups, PER_CALL)]
        lessons = [lesson(group) for part in parts for group, _ in sampler.draw(part, part[0])]
    lessons.sort(reverse=True)
    most = fmean(variance for _, variance in lessons)
    for share in KEPT:
        kept = lessons[: int(share * len(lessons))]
        print(f"sends {share:4.0%} of its groups: each teaches {fmean(each for each, _ in kept) / most:6.3f}, "
              f"all together {sum(each for each, _ in kept) / most / len(lessons):6.3f}")  # fmt: skip


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
