"""The sample of a run's history that is diagnosed. Its size does not depend on the run's length."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from p2prl.evaluation.curves.curve_table import CurveTable, spread_steps
from p2prl.evaluation.curves.curves import bounded
from p2prl.evaluation.history import History
from p2prl.evaluation.levels import Doubt, changing_in, doubt_about
from p2prl.evaluation.results import Score
from p2prl.recipe import Recipe
from p2prl.step_records import FUNCTION_REWARD, RECOVERY_METRICS, RESTORED_STEP, REWARD_HIGH, REWARD_LOW, RewardLevels

RECOVERIES = RECOVERY_METRICS[0]
FIRST_STEPS = 16
SPREAD_STEPS = 192
TREND_STEPS = 100
MAX_RECOVERIES = 16


class Step(NamedTuple):
    number: int
    metrics: Mapping[str, float]

    def get(self, name: str) -> float:
        return self.metrics.get(name, 0.0)

    @property
    def num_groups(self) -> float:
        return max(1.0, self.get("groups"))


class Recovery(NamedTuple):
    step: int
    restored_step: int


@dataclass(frozen=True)
class RunFacts:
    """`steps` and `history` are the recipe's own. `scores` are the whole run's that count and can be compared, in order."""

    recipe: Recipe
    steps: Sequence[Step] = ()
    scores: Mapping[int, Score] = field(default_factory=dict)
    history: History = field(default_factory=History)
    recoveries: Sequence[Recovery] = ()
    failed_call: str = ""
    is_finished: bool = False
    assumed_absolute: frozenset[str] = frozenset()  # These reward functions count as absolute in versions before 0.9.0.
    undone_steps: Sequence[Step] = ()  # `without_undone` moves here what the last recovery has undone.

    @property
    def levels(self) -> RewardLevels:
        metrics = self.steps[-1].metrics if self.steps else {}
        return RewardLevels.of(metrics, self.recipe.reward.functions, self.assumed_absolute)

    @property
    def only_compares(self) -> bool:
        """Whether no reward function can tell which answers are right, since all of them compare completions."""
        return self.recipe.has_reward_code and self.levels.comparing == set(self.recipe.reward.functions)

    def doubt(self, column: str) -> Doubt:
        """Return why the held-out scores of a reward function, or of their sum, may not tell how good the model is."""
        return doubt_about(self.recipe, column, self.levels, changing_in(self.recipe, self.scores.values()))

    def training_doubt(self, column: str) -> Doubt:
        """Return the same for the training reward."""
        functions = self.recipe.reward.functions
        means = {name: {step.metrics.get(FUNCTION_REWARD + name) for step in self.steps} for name in functions}
        return doubt_about(self.recipe, column, self.levels, [name for name in functions if len(means[name]) > 1])

    @property
    def last_step(self) -> int:
        own = (step.number for step in self.steps[-1:])
        return max([self.recipe.start.step, *own, *self.scores, *(each.step for each in self.recoveries)])

    @property
    def reward_range(self) -> tuple[float, float]:
        for steps in (self.steps[::8], self.steps[-TREND_STEPS:]):
            ranges = [(step.get(REWARD_LOW), step.get(REWARD_HIGH)) for step in steps]
            if ranges := sorted((each for each in ranges if each[0] < each[1]), key=lambda each: each[1] - each[0]):
                return ranges[len(ranges) // 2]
        return (0.0, 1.0)

    def after_warm_start(self) -> RunFacts:
        """Leave out all that precedes reinforcement learning from the warm start's version."""
        first = self.recipe.warm_start_step
        steps = [step for step in self.steps if step.number > first]
        return replace(self, steps=steps, scores={step: score for step, score in self.scores.items() if step >= first})

    def without_undone(self) -> RunFacts:
        """Leave out the versions that a recovery has undone, and the rollouts that they generated."""
        steps = self.steps
        scores = self.scores
        undone = []
        for recovery in self.recoveries:
            undone = [step for step in steps if recovery.restored_step < step.number <= recovery.step]
            steps = [step for step in steps if not recovery.restored_step < step.number <= recovery.step]
            scores = {
                step: score for step, score in scores.items() if not recovery.restored_step < step < recovery.step
            }
        return replace(self, steps=steps, scores=scores, undone_steps=undone)


def sampled_steps(first: int, last: int) -> list[int]:
    steps = range(first, last + 1)
    return sorted({*steps[:FIRST_STEPS], *spread_steps(first, last, SPREAD_STEPS), *steps[-TREND_STEPS:]})


class FactReader:
    """Reads only those rows of a recipe's table that are new or have changed since its last call."""

    def __init__(self, recipe: Recipe, table: CurveTable, assumed_absolute: frozenset[str] = frozenset()) -> None:
        self._assumed_absolute = assumed_absolute
        self._recipe = recipe
        self._table = table
        self._steps: dict[int, Step] = {}
        self._last_change = 0

    def read(self, last: int, history: History, scores: Mapping[int, Score], *, is_finished: bool = False) -> RunFacts:
        """Return the facts up to a step. Raises StoreError."""
        table = self._table
        for number in table.changed_steps(self._last_change) if self._steps else ():
            self._steps.pop(number, None)
        self._last_change = table.last_change()
        wanted = sampled_steps(self._recipe.start.step + 1, last)
        new = {row.step: bounded(row.record.metrics) for row in table.at(set(wanted) - self._steps.keys())}
        self._steps = {number: self._steps.get(number) or Step(number, new.get(number, {})) for number in wanted}
        steps = [step for step in self._steps.values() if step.metrics]
        return RunFacts(
            recipe=self._recipe,
            steps=steps,
            scores={step: score for step, score in scores.items() if step <= last},
            history=history.up_to(last),
            recoveries=self._recoveries(steps),
            is_finished=is_finished,
            assumed_absolute=self._assumed_absolute,
        )

    def _recoveries(self, steps: Sequence[Step]) -> list[Recovery]:
        """Each version counts the recoveries so far, so a bisection finds those between two steps of the sample."""

        def count_at(number: int) -> float:
            return self._table.get(number).record.metrics.get(RECOVERIES, 0.0)

        total = int(steps[-1].get(RECOVERIES)) if steps else 0
        found = set[Recovery]()
        for count in range(1, total + 1)[-MAX_RECOVERIES:]:
            place = bisect_left(steps, count, key=lambda step: step.get(RECOVERIES))
            between = range(steps[place - 1].number + 1 if place else 1, steps[place].number)
            number = between.start + bisect_left(between, count, key=count_at)
            restored = self._table.get(number).record.metrics.get(RESTORED_STEP, -1.0)
            if 0 <= restored < number:
                found.add(Recovery(number, int(restored)))
        return sorted(found)
