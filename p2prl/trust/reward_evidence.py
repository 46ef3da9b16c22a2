"""What this node has seen of the recipe's reward code: which functions are absolute, and whether their values repeat. No I/O.

Training needs only the differences within a group, so a function may rank a group's completions against each other. Its
level then says nothing about the model: the share of its group that a completion beats falls to 0 as all become right. A
function is absolute if a completion's value does not depend on the rest of its group. Whatever acts on a reward's level
needs evidence of that.

The best evidence is a probe (`groups/reward_probes.py`), which scores two completions of a group again, each among its own
copies. One comparison that repeats outweighs all other probes.
Where no probe may be made, the text of the code counts (`evaluation/independence.py`).
"""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import fmean, pstdev
from typing import NamedTuple

from p2prl.founder_code.totals import Values
from p2prl.recipe import Recipe
from p2prl.step_records import RewardLevels

FIRST_PROBES = 8  # So many groups are all probed, and later ones ever more seldom: a function may rank only some tasks.
TOLERANCE = 0.1  # A value counts as unchanged within this share of the gap between the two completions.
FIRST_REPEATS = 16  # So many failed groups are all scored again, and later ones at intervals.
REPEAT_EVERY = 8


class Probed(NamedTuple):
    """One function's value for a completion in its group, and its values for copies of that completion."""

    in_group: float
    among_copies: Sequence[float]

    @property
    def moved(self) -> float:
        return abs(fmean(self.among_copies) - self.in_group)


def is_absolute(one: Probed, other: Probed) -> bool | None:
    """Judge a function by two completions that it valued differently. Returns None if noise leaves the answer open."""
    worse, better = sorted((one, other), key=lambda each: each.in_group)
    moved = max(worse.moved, better.moved)
    allowed = TOLERANCE * (better.in_group - worse.in_group)
    if moved <= allowed:
        return True
    noise = max(pstdev(worse.among_copies), pstdev(better.among_copies))
    if not noise:
        return False
    keeps_order = fmean(better.among_copies) - fmean(worse.among_copies) > 2 * noise
    return True if keeps_order and moved <= allowed + 3 * noise else None


class RewardEvidence:
    def __init__(self, recipe: Recipe) -> None:
        self._recipe = recipe
        self.independent = frozenset[str]()  # These functions are absolute, as far as their text shows.
        self.may_call_judge = True
        self.changing = set[str]()  # These have given more than one value.
        self.is_erratic = False  # Whether a failed group has got other rewards when it was scored again.
        self._first_values: dict[str, float | None] = {}
        self._first_ties: dict[str, float] = {}
        self._confirmed = set[str]()
        self._comparing = set[str]()
        self._num_varied = Counter[str]()  # This counts the groups within which a function's values differed.
        self._totals = set[float]()  # These are the first three different rewards, at most.
        self._num_failed = 0

    def read(self, independent: Iterable[str], *, may_call_judge: bool) -> None:
        """Note what the code's text shows: the functions that score each completion by itself, and whether it goes online."""
        self.may_call_judge = may_call_judge
        self.independent = frozenset(independent)

    def observe(self, values: Sequence[Values], totals: Sequence[float]) -> None:
        """Note the values by function and the rewards of a group's scored completions."""
        for row in values:
            for name, value in zip(self._recipe.reward.functions, row, strict=False):
                if value is not None and self._first_values.setdefault(name, value) != value:
                    self.changing.add(name)
        for total in totals:
            if len(self._totals) < 3:
                self._totals.add(total)

    def begin_probe(self, values: Sequence[Values]) -> tuple[int, int] | None:
        """Return the places of two completions that a function values differently, if it is due for a probe."""
        places = None
        for name, column in zip(self._recipe.reward.functions, zip(*values, strict=True), strict=False):
            given = sorted((value, place) for place, value in enumerate(column) if value is not None)
            if len(given) < 2 or name in self._comparing:
                continue
            if given[0][0] == given[-1][0]:
                # A ranking gives every tie the same value. A penalty that hits whole groups can't be probed.
                if self._first_ties.setdefault(name, given[0][0]) != given[0][0] and not self._num_varied[name]:
                    self._confirmed.add(name)
            elif places is None or not _is_due(self._num_varied[name] + 1):
                self._num_varied[name] += 1
                places = (given[0][1], given[-1][1]) if _is_due(self._num_varied[name]) else places
        return places

    def judge_probe(self, in_group: Sequence[Values], among_copies: Sequence[Sequence[Values]]) -> set[int]:
        """Take the values of a probe's two completions in their group, and those of each one's copies.

        Return the numbers of the functions that seem to compare, for which the group must be scored again.
        """
        suspects = set[int]()
        for number, name in enumerate(self._recipe.reward.functions):
            probed = []
            for own, copies in zip(in_group, among_copies, strict=True):
                values = [value for row in (own, *copies) if (value := row[number]) is not None]
                if len(values) == 1 + len(copies):
                    probed.append(Probed(values[0], values[1:]))
            is_telling = len(probed) == 2 and probed[0].in_group != probed[1].in_group
            verdict = is_absolute(*probed) if is_telling else None
            if verdict:
                self._confirmed.add(name)
            elif verdict is False and name not in self._comparing:
                suspects.add(number)
        return suspects

    def record_comparing(self, suspects: Iterable[int], values: Sequence[Values], again: Sequence[Values]) -> None:
        """A suspect compares if its values for the group repeat. Otherwise it may only have failed for a moment."""
        for number in suspects:
            if [row[number] for row in values] == [row[number] for row in again]:
                self._comparing.add(self._recipe.reward.functions[number])

    def begin_repeat(self, totals: Sequence[float]) -> bool:
        """Say whether to score a group again, because it seems to have failed under rewards that only pass or fail."""
        if self.is_erratic or len(self._totals) != 2 or set(totals) != {min(self._totals)}:
            return False
        self._num_failed += 1
        return self._num_failed <= FIRST_REPEATS or self._num_failed % REPEAT_EVERY == 0

    def record_repeat(self, totals: Sequence[float], again: Sequence[float]) -> None:
        self.is_erratic |= tuple(totals) != tuple(again)

    def levels(self, before: RewardLevels | None = None) -> RewardLevels:
        """Return what is known from this node's probes, from what an earlier version stated, and from the text."""
        before = before or RewardLevels()
        comparing = self._comparing | before.comparing
        absolute = self._confirmed | before.absolute | self.independent
        return RewardLevels(frozenset(absolute - comparing), frozenset(comparing))


def _is_due(num_groups: int) -> bool:
    return num_groups <= FIRST_PROBES or math.isqrt(num_groups) ** 2 == num_groups
