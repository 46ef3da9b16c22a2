"""Track how hard prompts are, which sets how often they are sampled and their group size. Pure.

A table has one byte for each environment of a mix, or for each prompt of a finite set; beyond MAX_DIFFICULTY_BYTES, prompts
share bytes. 0 means not seen yet, and 1 to 255 is a running mean of the reward, from zero to solved. That level gives a
prompt its "tickets": its integer sampling weight in `prompt_assignment`.

A group follows the table of its first version, so every peer can check it: the leader publishes a table with each
version. Any bytes are a valid table,
and whatever a leader writes, no prompt has less than an eighth of the weight of another.

Where prompts are not sampled by difficulty, the same bytes of a manifest carry the table of `row_order.py`.
"""

from collections import defaultdict
from collections.abc import Collection
from functools import cached_property
from itertools import accumulate
from statistics import fmean

from p2prl.environments.mixture import member_number
from p2prl.groups.prompt_assignment import MAX_TICKETS, prompt_index
from p2prl.groups.row_order import RowOrder, has_row_order
from p2prl.recipe import Recipe
from p2prl.records import MAX_DIFFICULTY_BYTES, Group, Version

# Sampling weights.
SOLVED = 1
USUAL = MAX_TICKETS // 2
HARD = MAX_TICKETS
HARD_BELOW = 64  # the level of a quarter of the full reward
SOLVED_FROM = 243  # the level of 95 %
_TICKETS = bytes(HARD if 0 < level < HARD_BELOW else SOLVED if level >= SOLVED_FROM else USUAL for level in range(256))


class Difficulty:
    """One version's table, which is empty if sampling is uniform. `period`: the size of a finite prompt set."""

    def __init__(self, recipe: Recipe, period: int | None = None, table: bytes = b"") -> None:
        self._recipe = recipe
        self._period = period
        self._weights = [member.weight for member in recipe.environment.mix]
        size = min(period, MAX_DIFFICULTY_BYTES) if period else len(self._weights)
        size = size if recipe.sampling.by_difficulty and size > 1 else 0
        self.table = table if len(table) == size else bytes(size)
        self.row_order = RowOrder(recipe, period, table) if period and has_row_order(recipe, period) else None

    def prompt_index(self, worker: str, version: Version, counter: int, num_prompts: int | None) -> int:
        """Return the prompt that is assigned to a worker's group. `version` is the one that this table belongs to."""
        if self.row_order is not None:
            return self.row_order.row(worker, counter)
        return prompt_index(worker, version, counter, num_prompts, self.tickets)

    def tickets(self, index: int) -> int:
        """Return a prompt's sampling weight."""
        return _TICKETS[self.table[self._slot(index)]] if self.table else MAX_TICKETS

    def group_size(self, index: int) -> int:
        is_hard = self.table and self.tickets(index) == HARD
        return self._recipe.sampling.max_group_size if is_hard else self._recipe.sampling.group_size

    def chance(self, index: int) -> float:
        """Return a prompt's sampling probability relative to uniform sampling."""
        return self.tickets(index) / self._mean_tickets if self.table else 1.0

    def after(self, groups: Collection[Group]) -> bytes:
        """Return the table after a step with these groups, whose rewards weigh as much as all earlier ones."""
        if not self.table:
            return b""
        best = max(trajectory.reward for group in groups for trajectory in group.trajectories)
        solved_from = self._recipe.objective.solved_from(best)  # the lowest reward that counts as solved
        table = bytearray(self.table)
        relative_rewards: dict[int, list[float]] = defaultdict(list)
        for group in groups:
            relative_rewards[self._slot(group.prompt_index)] += (
                trajectory.reward / solved_from for trajectory in group.trajectories
            )
        for slot, slot_rewards in relative_rewards.items():
            level = 1 + 254 * fmean(min(max(reward, 0.0), 1.0) for reward in slot_rewards)
            table[slot] = round((level + (table[slot] or level)) / 2)
        return bytes(table)

    @cached_property
    def _mean_tickets(self) -> float:
        tickets = self.table.translate(_TICKETS)
        if not self._period:
            return fmean(tickets, self._weights)
        rounds, remainder = divmod(self._period, len(tickets))
        return (rounds * sum(tickets) + sum(tickets[:remainder])) / self._period

    def _slot(self, index: int) -> int:
        if self._period:
            return index % self._period % len(self.table)
        return member_number(index, list(accumulate(self._weights)))
