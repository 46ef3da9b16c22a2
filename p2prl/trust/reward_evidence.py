"""What this node has seen of the recipe's reward code: which functions are absolute, and whether their values repeat. No I/O.

Training needs only the differences within a group, so a function may rank a group's completions against each other. Its
level then says nothing about the model: the share of its group that a completion beats falls to 0 as all become right. A
function is absolute if a completion's value does not depend on the rest of its group. Whatever acts on a reward's level
needs evidence of that.

The best evidence is a probe (`groups/reward_probes.py`), which scores two completions of a group again, each among its own
copies. Where no probe may be made, the text of the code counts (`evaluation/independence.py`).
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from statistics import fmean, pstdev
from typing import NamedTuple

from p2prl.founder_code.totals import Values
from p2prl.recipe import Recipe
from p2prl.step_records import RewardLevels

NUM_VOTES = 3  # So many probes decide about a function.
MAX_PROBES = 8  # A function gets no more probes than this, even if they have decided nothing.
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
        self._votes: dict[str, list[bool]] = {name: [] for name in recipe.reward.functions}
        self._num_probes = Counter[str]()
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
        """Return the places of two completions that an undecided function values differently, if there are any."""
        for name, column in zip(self._recipe.reward.functions, zip(*values, strict=True), strict=False):
            given = sorted((value, place) for place, value in enumerate(column) if value is not None)
            is_open = len(self._votes[name]) < NUM_VOTES and self._num_probes[name] < MAX_PROBES
            if is_open and given and given[0][0] < given[-1][0]:
                self._num_probes[name] += 1
                return given[0][1], given[-1][1]
        return None

    def record_probe(self, in_group: Sequence[Values], among_copies: Sequence[Sequence[Values]]) -> None:
        """Take the values of a probe's two completions in their group, and those of each one's copies."""
        for number, name in enumerate(self._recipe.reward.functions):
            probed = []
            for own, copies in zip(in_group, among_copies, strict=True):
                values = [value for row in (own, *copies) if (value := row[number]) is not None]
                if len(values) == 1 + len(copies):
                    probed.append(Probed(values[0], values[1:]))
            is_telling = len(probed) == 2 and probed[0].in_group != probed[1].in_group
            if is_telling and len(self._votes[name]) < NUM_VOTES and (vote := is_absolute(*probed)) is not None:
                self._votes[name].append(vote)

    def begin_repeat(self, totals: Sequence[float]) -> bool:
        """Say whether to score a group again, because it seems to have failed under rewards that only pass or fail."""
        if self.is_erratic or len(self._totals) != 2 or set(totals) != {min(self._totals)}:
            return False
        self._num_failed += 1
        return self._num_failed <= FIRST_REPEATS or self._num_failed % REPEAT_EVERY == 0

    def record_repeat(self, totals: Sequence[float], again: Sequence[float]) -> None:
        self.is_erratic |= tuple(totals) != tuple(again)

    def levels(self, before: RewardLevels | None = None) -> RewardLevels:
        """Return what is known. This node's own probes count most, then what an earlier version stated, then the text."""
        before = before or RewardLevels()
        balance = {name: 2 * sum(votes) - len(votes) for name, votes in self._votes.items()}
        unprobed = {name for name, votes in self._votes.items() if not votes}
        comparing = {name for name, lead in balance.items() if lead < 0} | (before.comparing & unprobed)
        confirmed = {name for name, lead in balance.items() if lead > 0}
        assumed = (before.absolute | self.independent) & unprobed
        return RewardLevels(frozenset((confirmed | assumed) - comparing), frozenset(comparing))
