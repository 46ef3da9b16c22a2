"""How hard prompts are, and so how often and in how large groups they are sampled. Pure.

A table has a byte for each member of a mix, or for each prompt of a finite set; beyond MAX_DIFFICULTY_BYTES prompts share
bytes. 0 means not seen yet, and 1 to 255 a running mean of the reward, from none to solved.

A group follows the table of its first version, so every peer with that manifest can check it. Any bytes are a
valid table, and whatever a leader writes, no prompt has less than an eighth of the tickets of another.
"""

from collections import defaultdict
from collections.abc import Collection
from functools import cached_property
from itertools import accumulate
from statistics import fmean

from p2prl.environments.mixture import member_number
from p2prl.groups.prompt_assignment import MAX_TICKETS
from p2prl.recipe import Recipe
from p2prl.records import MAX_DIFFICULTY_BYTES, Group

SOLVED = 1
USUAL = MAX_TICKETS // 2
HARD = MAX_TICKETS  # tickets
HARD_BELOW = 64
SOLVED_FROM = 243  # levels: a quarter of the reward, and 95 %
_TICKETS = bytes(HARD if 0 < level < HARD_BELOW else SOLVED if level >= SOLVED_FROM else USUAL for level in range(256))


class Difficulty:
    """One version's table; empty where the lottery is even. `period`: see `mixture.period_of`."""

    def __init__(self, recipe: Recipe, period: int | None = None, table: bytes = b"") -> None:
        self._recipe = recipe
        self._period = period
        self._weights = [member.weight for member in recipe.environment.mix]
        size = min(period, MAX_DIFFICULTY_BYTES) if period else len(self._weights)
        size = size if recipe.sampling.by_difficulty and size > 1 else 0
        self.table = table if len(table) == size else bytes(size)

    def tickets(self, index: int) -> int:
        """Return a prompt's tickets in the lottery."""
        return _TICKETS[self.table[self._place(index)]] if self.table else MAX_TICKETS

    def group_size(self, index: int) -> int:
        sampling = self._recipe.sampling
        return sampling.max_group_size if self.table and self.tickets(index) == HARD else sampling.group_size

    def chance(self, index: int) -> float:
        """Return a prompt's chance to be sampled, over its chance in an even lottery."""
        return self.tickets(index) / self._mean_tickets if self.table else 1.0

    def after(self, groups: Collection[Group]) -> bytes:
        """Return the table after a step with these groups, whose rewards weigh as much as all earlier ones."""
        if not self.table:
            return b""
        best = max(each.reward for group in groups for each in group.trajectories)
        solved_from = self._recipe.objective.solved_from(best)
        table = bytearray(self.table)
        shares: dict[int, list[float]] = defaultdict(list)
        for group in groups:
            shares[self._place(group.prompt_index)] += (each.reward / solved_from for each in group.trajectories)
        for place, found in shares.items():
            level = 1 + 254 * fmean(min(max(share, 0.0), 1.0) for share in found)
            table[place] = round((level + (table[place] or level)) / 2)
        return bytes(table)

    @cached_property
    def _mean_tickets(self) -> float:
        tickets = self.table.translate(_TICKETS)
        if not self._period:
            return fmean(tickets, self._weights)
        rounds, rest = divmod(self._period, len(tickets))
        return (rounds * sum(tickets) + sum(tickets[:rest])) / self._period

    def _place(self, index: int) -> int:
        if self._period:
            return index % self._period % len(self.table)
        return member_number(index, list(accumulate(self._weights)))
