"""The leader's decisions about the swarm's work. No I/O, no clock.

Machines' time goes first to the gradients of a step, where sharing it pays, and then to the rollouts of the next batch. What
is left feeds screening. Beyond that, machines rest.
"""

import math
from collections import Counter, deque
from collections.abc import Iterable, Mapping, Sequence
from statistics import fmean, median_high

from p2prl.allocation import gradients
from p2prl.allocation.delays import Delays
from p2prl.allocation.demand import Demand
from p2prl.allocation.quota import Quota
from p2prl.allocation.screening import Candidate, Screener, Selection
from p2prl.allocation.supply import Supply
from p2prl.allocation.timings import TIMING_HISTORY, Claim, Timings
from p2prl.recipe import Recipe
from p2prl.records import Hash

GROUP_HISTORY = 64  # The share of groups without a gradient is measured over this many groups.
SCREENING_MARGIN = 2  # Screening asks for this multiple of the groups that it needs on average, since that need varies.


class Controller:
    """Plans each step, and sets the batch size and the in-flight quota.

    The caller reports its measurements to `supply` and `timings`, and ends the supply's cycle after each step.
    """

    def __init__(self, recipe: Recipe, leader: str, delays: Delays) -> None:
        self._learner = recipe.learner
        self.supply = Supply(recipe)
        self.timings = Timings(leader)
        self._demand = Demand(recipe.learner, delays)
        self._screener = Screener()
        self._is_sharing = False
        self._awaits_workers = False  # The last step was planned with too few workers, as before friends have joined.
        # A committee's first quota has no room for screening. It gets that at the first step that is not worth sharing.
        self._defers_screening = recipe.learner.committee > 1
        self._had_gradient = deque[bool](maxlen=GROUP_HISTORY)  # Each entry says whether a recent group had a gradient.
        self._num_challengers = 0.0  # Screening could use this many groups beyond a batch.
        # The median of these proposed sizes smooths noisy timings.
        self._batch_sizes = deque[int](maxlen=TIMING_HISTORY)
        self._workers = deque[Counter[str]](maxlen=TIMING_HISTORY)  # These count each recent batch's groups by worker.
        self._supplied_batch = self.batch_size  # The current quota was computed for this batch size.

    @property
    def batch_size(self) -> int:
        """The number of groups for which the next step waits."""
        return self.supply.num_slots

    def plan_step(
        self, sizes: Mapping[Hash, float], members: Mapping[str, Claim], waited_s: float, *, is_forced: bool = False
    ) -> gradients.Plan | None:
        """Return who shares a step on groups of these sizes, or None if the leader makes it alone."""
        supply_s = 0.0 if self.supply.has_reserve else self.supply.shortage_s
        estimate = self.timings.estimate(members, waited_s)
        planner = gradients.forced_plan if is_forced else gradients.plan
        plan = estimate and planner(sizes, estimate._replace(supply_s=supply_s))
        self._is_sharing = plan is not None
        self._awaits_workers = bool(supply_s) or not self.supply.batches_per_step
        return plan

    def resize_batch(self, sizes: Sequence[float], workers: Sequence[str], members: Mapping[str, Claim]) -> None:
        """Set `batch_size` after a step on groups of these sizes and workers, for the members that are still there.

        While groups are scarce, the busiest worker's part of a batch stays within the recipe's size. So a batch takes no
        longer to generate than it would on that machine alone.
        """
        self._workers.append(Counter(workers))
        if not members:
            self._batch_sizes.clear()
        if estimate := self.timings.estimate(members, 0.0):
            smallest = self._learner.groups_per_step
            size = gradients.batch_size(fmean(sizes), estimate, smallest, self._learner.max_batch)
            if self._awaits_workers:
                supplied = sum(self._workers, Counter[str]())
                size = min(size, smallest * supplied.total() // max(supplied.values()))
            self._batch_sizes.append(size)
            self.supply.resize(median_high(self._batch_sizes))

    def screening(self) -> float:
        """Return the oversampling factor: the number of groups to request for each batch slot."""
        if self._learner.surplus == 1:
            return self._learner.screening
        return max(1.0, min(self._learner.max_screening, self.supply.affordable))

    def useful_screening(self) -> float:
        """Return the oversampling factor beyond which further groups would replace none."""
        if not any(self._had_gradient):
            return math.inf  # A surplus is then the only chance of a gradient.
        num_missing = len(self._had_gradient) / sum(self._had_gradient) - 1
        # Members' rollouts slow their gradients, so they get no margin.
        return 1 + num_missing * (1 if self._is_sharing else SCREENING_MARGIN)

    def screen(
        self, batch: Sequence[Hash], eligible: Sequence[Candidate], num_proven: int, backlog: int = 0
    ) -> Selection:
        """Screen a random batch. Of the `num_proven` waiting groups, the `eligible` ones may compete.

        The `backlog` is groups that wait for the connection, the checks or the reward code. It counts as supply.
        """
        num_slots = self.batch_size
        self._had_gradient.extend(group.priority > 0 for group in eligible[:num_slots])
        factor = min(self.screening(), self.useful_screening())
        num_wanted = (factor - 1) * num_slots * len(eligible) / max(1, num_proven)
        self._num_challengers = max(0.0, num_wanted - backlog)
        num_spare = self.supply.num_spare(len(eligible), self.batch_size)
        return self._screener.select(batch, eligible, num_spare, self._learner.max_screening)

    def after_step(
        self, quota: Quota, selection: Selection, ages: Iterable[int], num_members: int, now: float
    ) -> Quota:
        """Return the quota after a step. `ages` has the staleness of its groups."""
        self._screener.record(selection)
        # Feedback alone would take many steps to follow a new batch size.
        quota = quota._replace(proven=quota.proven * self.batch_size / self._supplied_batch)
        self._supplied_batch = self.batch_size
        # The queue is always empty at the start, which must not count as a shortage.
        if self._learner.committee == 1 or len(self.supply.cycles) > 1:
            if self._defers_screening and not (self._is_sharing or self._awaits_workers):
                self._defers_screening = False
                quota = quota._replace(proven=quota.proven * self._learner.max_screening)
            quota = self._demand.after_step(
                quota, self.supply.cycles, ages, num_members, self.batch_size, self._num_challengers
            )
        if self._awaits_workers and not self.supply.batches_per_step:
            # A lone leader always waits for groups. The quota that follows from that would let its first friends flood it.
            quota = quota._replace(proven=min(quota.proven, self._learner.max_in_flight))
        return quota._replace(
            leader_rests=self._learner.surplus > 1 and self.supply.is_enough(now), batch_size=self.batch_size
        )

    def after_wait(self, quota: Quota, wait_s: float, now: float) -> Quota:
        """Return the quota while the learner lacks a batch, and would wait `wait_s` for it."""
        if self.supply.is_overdue(now):  # The machines for which the batch grew may have left.
            self._batch_sizes.clear()
            self.supply.resize(self._learner.groups_per_step)
        raised = self._demand.after_wait(quota, wait_s, now)
        quota = raised or quota._replace(leader_rests=quota.leader_rests and self.supply.is_enough(now))
        return quota._replace(batch_size=self.batch_size)
