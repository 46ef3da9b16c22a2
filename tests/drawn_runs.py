"""Scores and histories that are drawn at random, with the noise of real runs.

`python -m tests.drawn_runs FIRST_SEED COUNT` counts the findings in healthy runs. Seeds below 1000 chose the limits.
"""

import random
import sys
from collections import Counter
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from p2prl.environments.display import DecodedCompletion, DecodedGroup, Turn
from p2prl.evaluation.curves.curve_table import MAX_SCORES, NUM_HIGHEST, NUM_NEWEST, spread_steps
from p2prl.evaluation.details import MAX_FOLDS, Column, Details
from p2prl.evaluation.diagnosis import diagnose
from p2prl.evaluation.diagnosis.facts import RunFacts, Step, sampled_steps
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.evaluation.summary import score_of
from tests.successors import successor_of
from tests.unit.cli.homes import RECIPE

CODED = successor_of(RECIPE, reward={"file": "r.py", "hash": "0" * 64, "functions": ["right", "tidy"]})
EVERY = 20


def completion(text: str = "", **rewards: float) -> DecodedCompletion:
    return DecodedCompletion((Turn(text),), sum(rewards.values()), "", 1, "stop", rewards=dict(rewards))


def drawn_score(rng: random.Random, chances: Sequence[float], size: int) -> Score:
    groups = [
        DecodedGroup(index, str(index), tuple(completion(right=float(rng.random() < chance)) for _ in range(size)))
        for index, chance in enumerate(chances)
    ]
    return score_of(groups, ())


def _column(values: np.ndarray) -> Column:
    """Summarise values by prompt and completion as `score_of` does, which is too slow for thousands of evaluations."""
    count, size = values.shape
    means = values.mean(1)
    noise = float(np.sqrt(values.var(1, ddof=1).sum() / size) / count) if size > 1 else 0.0
    folds = means.reshape(-1, min(count, MAX_FOLDS)).mean(0)
    return Column(tuple(folds.tolist()), float(means.std(ddof=1) / count**0.5), noise)


def drawn_run(
    seed: int, skill: Callable[[int], float], num_steps: int, shape: tuple[int, int] = (32, 8), num_groups: int = 8
) -> Iterator[RunFacts]:
    """Yield what a node knows after each step. `skill` gives the log-odds of solving an average prompt.

    Prompts differ widely in difficulty. The skill wanders, both as a whole and for each held-out prompt.
    """
    rng = np.random.default_rng(seed)
    ease = rng.normal(0, 2, shape[0])
    drift = rng.normal(0, 0.5, shape[0])
    wander = 0.0
    steps: dict[int, Step] = {}
    scores: dict[int, Score] = {}

    def sample(odds: np.ndarray, size: int, step: int) -> dict[str, np.ndarray]:
        right = 1.0 * (rng.random((len(odds), size)) < 1 / (1 + np.exp(-odds[:, None])))
        tidy = 0.2 * (rng.random(right.shape) < 0.98 - 0.5 * np.exp(-step / 30))
        return {"": right + tidy, "right": right, "tidy": tidy}

    for step in range(num_steps + 1):
        wander = 0.98 * wander + rng.normal(0, 0.01)
        drift = 0.995 * drift + rng.normal(0, 0.05, shape[0])
        level = skill(step) + wander
        batch = sample(level + rng.normal(0, 2, num_groups), 8, step)
        metrics = {f"reward/{name}".rstrip("/"): float(values.mean()) for name, values in batch.items()}
        metrics |= {
            "groups": num_groups,
            "reward_high": 1.2,
            "equal_reward_groups": float((np.ptp(batch[""], axis=1) == 0).sum()),
            "entropy": float((0.25 + 0.6 * np.exp(-step / 300)) * rng.lognormal(0, 0.2)),
            "truncated_fraction": float(rng.beta(0.2, 3, num_groups).mean()),
        }
        steps[step] = Step(step, metrics)
        if step % EVERY == 0 and shape[0]:
            held_out = sample(level + ease + drift, shape[1], step)
            columns = {name: _column(values) for name, values in held_out.items()}
            means = {name: float(values.mean()) for name, values in held_out.items()}
            scores[step] = Score(means.pop(""), columns[""].error, functions=means, details=Details(columns))
        kept = set(scores)
        if len(kept) > MAX_SCORES:
            kept = {-(-each // EVERY) * EVERY for each in spread_steps(0, max(scores), MAX_SCORES)}
            kept.update(list(scores)[-NUM_NEWEST:], sorted(scores, key=lambda each: -scores[each].reward)[:NUM_HIGHEST])
        known = {each: scores[each] for each in sorted(kept)}
        yield RunFacts(CODED, [steps[each] for each in sampled_steps(1, step)], known, History(known))


def false_alarms(seed: int, every: int = EVERY) -> set[str]:
    """Return the findings in a healthy run of 2,000 steps. A plateau is true if half the run has gained under about 0.02."""
    rng = random.Random(seed)
    start = rng.uniform(-3, 0)
    gain = rng.uniform(1, 2.5)
    pace = rng.choice([100, 400, 1500])
    shape = rng.choice([(32, 8), (32, 4), (128, 1), (256, 1), (0, 0)])

    def skill(step: int) -> float:
        return start + gain * step / (step + pace)

    codes = set[str]()
    for step, run in enumerate(drawn_run(seed, skill, 2000, shape, rng.choice([4, 8, 16, 32]))):
        if step % every == 0:
            true = {"score_plateau"} if skill(step) - skill(step // 2) < 0.15 else set()
            codes |= {each.code for each in diagnose(run)} - true
    return codes


if __name__ == "__main__":
    first, count, *every = map(int, sys.argv[1:])
    print(Counter(", ".join(sorted(false_alarms(seed, *every))) or "none" for seed in range(first, first + count)))
