"""Run `p2prl` with a delay line for its rollouts, and record the staleness of the groups that it trains on.

While the node does not lead, each of its groups is held back until all its tokens are so many versions old.
Groups keep their order.
The leader's quota can't see the line, so the node puts at most a third of the recipe's batch into it for each version.
"""

import math
import os
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from benchmarks.endurance.records import Trained
from benchmarks.harness.report import add_line
from p2prl.cli.main import main
from p2prl.learner import loop as learner_loop
from p2prl.records import Group
from p2prl.rollout.loop import RolloutLoop
from p2prl.step_records import StepInput

DELAY_VARIABLE = "ENDURANCE_DELAY"
JOURNAL_VARIABLE = "ENDURANCE_JOURNAL"
BATCH_SHARE = 1 / 3


def delay_groups(num_versions: int) -> None:
    held = deque[Group]()
    publish = RolloutLoop._save_and_announce
    step = RolloutLoop._start_or_wait
    num_allowed = RolloutLoop._num_allowed

    async def hold(loop: RolloutLoop, groups: Sequence[Group]) -> None:
        held.extend(groups)
        await release(loop)

    async def release(loop: RolloutLoop) -> None:
        newest_due = math.inf if loop._leadership.leads else loop._leadership.newest.step - num_versions
        due = []
        while held and max(version.step for version in held[0].versions) <= newest_due:
            due.append(held.popleft())
        if due:
            await publish(loop, due)

    async def release_and_step(loop: RolloutLoop) -> None:
        await release(loop)
        await step(loop)

    def num_allowed_by_line(loop: RolloutLoop, num_in_flight: int) -> int:
        allowed = num_allowed(loop, num_in_flight)
        if loop._leadership.leads:
            return allowed
        num_begun = sum(group.versions[0] == loop.version for group in held) + sum(loop._generating.values())
        room = math.ceil(BATCH_SHARE * loop._context.recipe.learner.groups_per_step) - num_begun
        return min(allowed, num_in_flight + room)

    RolloutLoop._save_and_announce = hold
    RolloutLoop._start_or_wait = release_and_step
    RolloutLoop._num_allowed = num_allowed_by_line


def record_staleness(journal: Path) -> None:
    rollout_metrics = learner_loop.rollout_metrics

    def recording(step: StepInput, *others: Any, **options: Any) -> dict[str, float]:
        add_line(journal, Trained(step.parent.step + 1, [min(ages) for ages in step.ages]))
        return rollout_metrics(step, *others, **options)

    learner_loop.rollout_metrics = recording


if __name__ == "__main__":
    delay_groups(int(os.environ[DELAY_VARIABLE]))
    record_staleness(Path(os.environ[JOURNAL_VARIABLE]))
    main()
