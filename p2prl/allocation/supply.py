"""Measure the throughput of rollouts at the leader, which is called the supply. No I/O, no clock.

The supply is the scored completions that proven workers deliver while the learner makes one step, in batches. So a
slow link, judge or tool lowers it as slow workers do. Only its `gradient_share` fills the slots of a screened batch.
"""

import math
from collections import deque
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from statistics import fmean, median_low
from typing import NamedTuple

from p2prl.allocation.screening import Selection
from p2prl.recipe import Recipe
from p2prl.recipe.sections import AUTO, MAX_SURPLUS
from p2prl.records import Hash

SUPPLY_HISTORY = 4  # Throughput is measured over this many steps.
MAX_RESERVE = 1  # At most this many batches are kept for later steps, since more would only grow stale.
# Scoring may use this share of the leader's cores. More would slow steps by more than a surplus gains.
MAX_SCORING_LOAD = 1 / 3
PATIENCE = 3.0  # The leader generates again after it has waited for a batch as long as this many steps take.
MIN_PATIENCE_S = 2.0
STARVED_SHARE = 0.1  # The learner is starved if it waits for groups for more than this share of a cycle.
# After this many groups in a row without a gradient, the task is solved or hopeless, and no crowd should search it.
MAX_BARREN = 4096
CAP_MARGIN = 1.5
MIN_S = 1e-3


class Queue(NamedTuple):
    """What the learner finds when it looks for a batch."""

    supplied: Mapping[Hash, int]  # This maps each group of another proven worker to its number of completions.
    num_proven: float  # This many batch slots could be filled, also with the leader's own groups.
    has_batch: bool
    num_new: int = 0  # This many groups come from new keys.
    expired: Collection[Hash] = ()  # These groups of proven workers have grown too stale.


@dataclass
class Cycle:
    """The time from one step's end to the next one's. `num_proven` and `num_new` count the queue at its start."""

    num_proven: float
    num_new: int
    idle_s: float = 0.0
    total_s: float = 0.0
    scoring_s: float = 0.0
    num_completions: int = 0  # This many completions arrived during the cycle.
    expired: set[Hash] = field(default_factory=set)
    num_slots: int = 1  # The cycle's batch had room for this many groups.

    @property
    def busy_s(self) -> float:
        return self.total_s - self.idle_s


class Supply:
    def __init__(self, recipe: Recipe, may_pay: bool = False) -> None:
        """`may_pay`: reward code may call a paid service, so only a surplus that the recipe names is asked for."""
        self.num_slots = recipe.learner.groups_per_step
        self._group_size = recipe.sampling.group_size
        self._recipe_surplus = recipe.learner.max_surplus
        self._saves_calls = may_pay and recipe.learner.surplus == AUTO
        self._num_barren = 0  # So many groups have been examined since the last one with a gradient.
        self._screened = deque[Selection](maxlen=SUPPLY_HISTORY)
        self.cycles = deque[Cycle](maxlen=SUPPLY_HISTORY)
        self.num_cycles = 0  # This also counts those that `cycles` has forgotten.
        self.shortage_s = 0.0  # This holds `starved_s` until workers fill the batches by themselves.
        self._open: Cycle | None = None
        self._began_at: float | None = None
        self._idle_since: float | None = None
        self._waiting = set[Hash]()

    def resize(self, num_slots: int) -> None:
        """Count in batches of this size from now on."""
        self.shortage_s *= num_slots / self.num_slots
        self.num_slots = num_slots

    def observe(self, queue: Queue, now: float) -> None:
        cycle = self._open = self._open or Cycle(queue.num_proven, queue.num_new)
        cycle.num_slots = self.num_slots
        cycle.expired.update(queue.expired)
        for group_id, size in queue.supplied.items():
            if group_id not in self._waiting:
                cycle.num_completions += size
        self._waiting = set(queue.supplied)
        if self._began_at is None:
            self._began_at = now
        if queue.has_batch and self._idle_since is not None:
            cycle.idle_s += now - self._idle_since
            self._idle_since = None
        elif not queue.has_batch and self._idle_since is None:
            self._idle_since = now

    def interrupt(self) -> None:
        """Forget the time since the last step, because the learner has stopped looking for batches."""
        self._open = None
        self._began_at = None
        self._idle_since = None

    def end_cycle(self, scoring_s: float, now: float) -> None:
        """Record the end of a step. `scoring_s` is the cycle's CPU time for scoring, divided by the leader's cores."""
        cycle = self._open or Cycle(self.num_slots, 0, num_slots=self.num_slots)
        cycle.total_s = self.since_step_s(now)
        cycle.scoring_s = scoring_s
        self.cycles.append(cycle)
        self.num_cycles += 1
        self._open = None
        self._began_at = now
        self.shortage_s = self.starved_s or self._remaining_shortage_s()

    def record_screening(self, selection: Selection) -> None:
        self._screened.append(selection)
        self.record_gradients(selection.num_examined, selection.num_found)

    def record_gradients(self, num_groups: int, num_with_gradient: int) -> None:
        self._num_barren = 0 if num_with_gradient else self._num_barren + num_groups

    @property
    def is_barren(self) -> bool:
        return self._num_barren > MAX_BARREN

    @property
    def max_surplus(self) -> int:
        """The most groups for each batch slot that are worth asking for."""
        return 1 if self.is_barren or self._saves_calls else self._recipe_surplus

    @property
    def is_capped(self) -> bool:
        """Whether the recipe's own surplus has left most of the last batches far from full."""
        num_capped = sum(
            each.num_examined > CAP_MARGIN * self._recipe_surplus * each.num_found for each in self._screened
        )
        return self._recipe_surplus < MAX_SURPLUS and not self.lacks_gradients and 2 * num_capped > len(self._screened)

    @property
    def gradient_share(self) -> float:
        """The share of the workers' groups that screening could use, which is at least what `max_surplus` allows."""
        num_examined = sum(each.num_examined for each in self._screened)
        share = sum(each.num_found for each in self._screened) / num_examined if num_examined else 1.0
        return max(share, 1 / self.max_surplus)

    @property
    def examined_per_find(self) -> float:
        """The groups that screening examines for each one with a gradient. This assumes that the next one has a gradient."""
        num_examined = sum(each.num_examined for each in self._screened)
        return num_examined / (1 + sum(each.num_found for each in self._screened))

    @property
    def lacks_gradients(self) -> bool:
        """Whether most of the last batches would have taken more groups with a gradient."""
        return 2 * sum(each.is_short for each in self._screened) > len(self._screened)

    def since_step_s(self, now: float) -> float:
        return 0.0 if self._began_at is None else now - self._began_at

    def waited_s(self, now: float) -> float:
        """Return how long the learner has been without a batch, which is 0 during a step."""
        return 0.0 if self._idle_since is None else now - self._idle_since

    def _remaining_shortage_s(self) -> float:
        """Return the shortage that remains while the learner drains its queue.

        The learner does not wait then, but workers still have no time to spare.
        """
        # Beside a leader that always generates, the quota lets workers supply only a part of each batch.
        num_filled = self.batches_per_step * self.gradient_share
        is_short = self.max_surplus > 1 and 0 < num_filled < 1 and not self.has_reserve
        return min(self.shortage_s, self._step_s / num_filled) if is_short else 0.0

    @property
    def batches_per_step(self) -> float:
        """The workers' throughput: the number of batches that they deliver in the time of a step."""
        rate = sum(cycle.num_completions for cycle in self.cycles) / self._total_s
        return rate * self._step_s / (self.num_slots * self._group_size)

    @property
    def affordable(self) -> float:
        """The `batches_per_step` whose scoring would take MAX_SCORING_LOAD."""
        scoring_s = sum(cycle.scoring_s for cycle in self.cycles)
        return (
            self.batches_per_step * MAX_SCORING_LOAD * self._total_s / scoring_s
            if scoring_s and self.batches_per_step
            else math.inf
        )

    @property
    def has_reserve(self) -> bool:
        """Whether the queue is full. Backpressure then throttles workers, so their throughput understates their capacity."""
        return len(self._waiting) * self.gradient_share >= (1 + MAX_RESERVE) * self.num_slots

    @property
    def idle_share(self) -> float:
        """The share of its time in which the learner has waited for groups."""
        return sum(cycle.idle_s for cycle in self.cycles) / self._total_s

    @property
    def starved_s(self) -> float:
        """The time between two batches while generation sets the pace, and otherwise 0."""
        cycles = [*self.cycles][1:]  # The oldest cycle may include the start of the engines.
        num_starved = sum(cycle.idle_s > STARVED_SHARE * cycle.total_s for cycle in cycles)
        return (
            self.num_slots * median_low(cycle.total_s / cycle.num_slots for cycle in cycles) if num_starved > 1 else 0.0
        )

    def is_overdue(self, now: float) -> bool:
        """Whether the learner has waited for a batch much longer than its recent steps took, with their waits."""
        longest_s = max((cycle.total_s for cycle in self.cycles), default=0.0)
        return self.waited_s(now) > max(MIN_PATIENCE_S, PATIENCE * longest_s)

    def is_enough(self, now: float) -> bool:
        """Whether workers fill the batches without the leader's own engine, with groups of any kind."""
        # After a long wait, the mean supply may still count workers that have left.
        has_stalled = len(self.cycles) > 1 and self.cycles[-1].idle_s >= max(
            MIN_PATIENCE_S, (PATIENCE - 1) * self._step_s
        )
        is_stocked = len(self._waiting) >= (1 + MAX_RESERVE) * self.num_slots
        is_supplied = is_stocked or (self.batches_per_step >= 1 and not has_stalled)
        return is_supplied and self.waited_s(now) < max(MIN_PATIENCE_S, PATIENCE * self._step_s)

    @property
    def _total_s(self) -> float:
        return max(MIN_S, sum(cycle.total_s for cycle in self.cycles))

    @property
    def _step_s(self) -> float:
        return fmean([cycle.busy_s for cycle in self.cycles] or [0.0])
