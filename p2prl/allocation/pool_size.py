"""Choose how many completions workers sample for each prompt, from the supply at the leader. No I/O, no clock.

With a supply of 8 batches, groups can be 6 times the recipe's size, and still a third more of them arrive than a step needs.

The quota (`demand.py`) lets those further groups in, and screening uses them. They are the pools' margin, so the
two never steer against each other: pools grow when there are many of them, and shrink only when the learner has to wait.

Two costs bound the surplus. Scoring on the leader's own cores slows its trainer, and large pools take workers longer, which
makes them staler.
"""

import math

from p2prl.allocation.supply import REMEMBERED, Supply
from p2prl.recipe import Recipe

HEADROOM = 4 / 3  # groups that must still arrive for each batch slot after pools have grown
MAX_GROWTH = 2  # from one version to the next
FREE_DELAY = 4.0  # versions from the start of a group to its arrival, which pools may always take
MAX_SLOWER = 2.0  # beyond that, times the delay of plain groups. Steps on pools are shorter, which explains part of it
ENOUGH_SCREENING = 2.0  # groups for each batch slot, beyond which further workers gain little


class PoolSizer:
    def __init__(self, recipe: Recipe, supply: Supply) -> None:
        self._supply = supply
        self._group_size = recipe.sampling.group_size
        self._max_multiple = recipe.max_pool_multiple
        self._max_screening = recipe.learner.max_screening
        self._plain_delay: float | None = None  # when groups last had the recipe's size
        self._lateness = 0.0  # the delay over its limit
        self._steps_since_cut = 0  # for lateness

    @property
    def is_late(self) -> bool:
        return self._lateness >= 1

    @property
    def can_use_more(self) -> bool:
        """Whether a larger supply would give the learner more to choose from."""
        return self._supply.batches < self._max_multiple * min(ENOUGH_SCREENING, self._max_screening)

    def after_step(self, size: int, growth: float = 1.0) -> int:
        """Return the group size under the new version. `size` is that under its parent.

        Pools get the supply that is left by a batch of `growth` times the recipe's size.
        """
        multiple = size // self._group_size
        delay = self._supply.delay
        if multiple == 1 or self._plain_delay is None:
            self._plain_delay = delay
        self._lateness = delay / max(FREE_DELAY, MAX_SLOWER * self._plain_delay)
        supply = max(self._supply.batches / growth, multiple if self._supply.has_reserve else 0)
        largest = min(self._max_multiple, self._largest_in_time(multiple))
        return self._group_size * next_multiple(multiple, min(supply, self._supply.affordable / growth), largest)

    def _largest_in_time(self, multiple: int) -> int:
        """Bound the next multiple by the groups' delay. A cut shows only some steps later, so the next one waits."""
        self._steps_since_cut += 1
        if self._lateness <= 1:
            return round(multiple / max(self._lateness, 1 / MAX_GROWTH))
        if self._steps_since_cut < 2 * REMEMBERED:
            return multiple
        self._steps_since_cut = 0
        return math.floor(multiple / self._lateness)


def next_multiple(multiple: int, supply: float, largest: int) -> int:
    """Return the next pool size, in multiples of the recipe's group size.

    >>> [next_multiple(4, supply, 8) for supply in (0, 2.9, 3.6, 5.9, 7, 100)]
    [1, 3, 4, 4, 5, 8]
    """
    wanted = max(round(supply / HEADROOM), min(multiple, round(supply)))
    return max(1, min(wanted, largest))
