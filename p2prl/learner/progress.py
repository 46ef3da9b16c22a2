"""Tells people how training goes: since when the next step is computed, and that nothing is learned.

In: steps that begin and end. Out: `Measures.step_began_at` for the status, a notice.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from p2prl.here import Here

STANDSTILL_S = 3600.0  # without any difference in rewards, before the status says so
START_S = 600.0  # the same at the start
CLEARLY_SOLVED = 0.9  # below this mean reward, the best that the model finds may not be the best there is


class Progress:
    def __init__(self, here: Here) -> None:
        self._here = here
        self._learned_at = here.now() - STANDSTILL_S + START_S

    @contextmanager
    def step(self) -> Iterator[None]:
        """Note that a step is computed during the block."""
        measures = self._here.measures
        measures.step_began_at = self._here.now()
        try:
            yield
        finally:
            measures.step_began_at = None

    def made(self, metrics: Mapping[str, float], num_groups: int) -> None:
        """Say so when the answers to each task have had the same reward for long."""
        now, log = self._here.now(), self._here.log
        if metrics.get("equal_reward_groups", 0.0) < num_groups:
            self._learned_at = now
            log.clear("standstill")
        elif now - self._learned_at >= STANDSTILL_S:
            fix = "take easier tasks, larger groups, or a model that sometimes solves them"
            if metrics.get("solved_groups", 0.0) > num_groups / 2:
                fix = "the tasks are solved: take harder ones, or stop here"
                if (reward := metrics["reward_mean"]) < CLEARLY_SOLVED:
                    fix = (
                        f"the reward is {reward:.2f}. If no answer can earn more, {fix}; if one can, take easier tasks"
                    )
            log.notice("standstill", "nothing is learned: all answers to a task get the same reward", fix)
