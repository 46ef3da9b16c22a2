"""The leader's decisions about the swarm's work. No I/O, no clock.

The aim is learning in an hour, so only groups with a gradient count as supply. Workers search for those until each batch is
full of them. Helpers compute gradients only where the leader can't keep up with that supply. Beyond that, machines rest.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from statistics import fmean, median_high

from p2prl.allocation import gradients
from p2prl.allocation.delays import Delays
from p2prl.allocation.demand import Demand
from p2prl.allocation.quota import SHARED_IN_FLIGHT, Quota
from p2prl.allocation.screening import MAX_BALANCES, Candidate, Selection, record, screen
from p2prl.allocation.supply import Queue, Supply
from p2prl.allocation.timings import TIMING_HISTORY, Claim, Timings
from p2prl.recipe import Recipe
from p2prl.records import Hash
from p2prl.runtime.bounded import BoundedDict

# A search takes at most this share of the time that a lone leader generates for, so steps never get rarer than alone.
# Without it, a crowd would load a version for every one or two groups with a gradient.
SEARCH_SHARE = 0.5
# The quota's floor pays for at most this surplus, so that a judge that fails for some steps starts no flood of groups.
MAX_SURPLUS_OF_FLOOR = 24


class Controller:
    """Plans each step, and sets the batch size and the in-flight quota.

    The caller reports its measurements to `supply` and `timings`, and ends the supply's cycle after each step.
    """

    def __init__(
        self,
        recipe: Recipe,
        leader: str,
        delays: Delays,
        *,
        may_pay: bool = False,
        is_stranger: Callable[[str], bool] = lambda worker: True,
    ) -> None:
        self._learner = recipe.learner
        self.supply = Supply(recipe, may_pay)
        self.timings = Timings(leader)
        self._demand = Demand(recipe.learner, delays, is_stranger)
        self._balances = BoundedDict[str, int](MAX_BALANCES)
        self.search_s = 0.0  # After a step, the leader waits this long for a batch full of groups with a gradient.
        self.lacks_searchers = False  # Batches lack groups with a gradient, although no worker is held back.
        self._is_search_short = False  # The last search ended with too few of them.
        self._awaits_workers = False  # The last step was planned with too few workers, as before friends have joined.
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
        self._awaits_workers = bool(supply_s) or not self.supply.batches_per_step
        return plan

    def resize_batch(self, sizes: Sequence[float], workers: Sequence[str], members: Mapping[str, Claim]) -> None:
        """Set `batch_size` after a step, for the members that are still there. `sizes` has its groups with a gradient.

        While groups are scarce, the busiest worker's part of a batch stays within the recipe's size. So a batch takes no
        longer to generate than it would on that machine alone. Nor does it outgrow what the last searches have found.
        """
        self._workers.append(Counter(workers))
        if not members:
            self._batch_sizes.clear()
        if estimate := self.timings.estimate(members, 0.0):
            smallest = self._learner.groups_per_step
            largest = self._learner.max_batch
            if self._is_search_short or not sizes:
                # One short search shrinks no batch, since the quota follows its size, and both would swing.
                largest = max(smallest, len(sizes)) if self.supply.lacks_gradients else self.batch_size
            size = gradients.batch_size(fmean(sizes or [1.0]), estimate, smallest, largest)
            if self._awaits_workers:
                supplied = sum(self._workers, Counter[str]())
                size = min(size, smallest * supplied.total() // max(supplied.values()))
            self._batch_sizes.append(size)
            self.supply.resize(median_high(self._batch_sizes))

    @property
    def max_surplus(self) -> float:
        """The most groups for each batch slot that are worth asking for, and that the leader can score."""
        return max(1.0, min(self.supply.max_surplus, self.supply.affordable))

    def record_generation_time(self, batch_s: float) -> None:
        """Take the time in which the leader alone would generate the recipe's batch."""
        self.search_s = min(SEARCH_SHARE * batch_s, self._learner.longest_wait_s)

    def screen(
        self, batch: Sequence[Hash], candidates: Sequence[Candidate], queue: Queue, now: float, backlog: int = 0
    ) -> Selection:
        """Screen a random batch, and report the queue. The result is empty while the step waits for groups.

        The `backlog` is groups that wait for the connection, the checks or the reward code. It counts as a surplus.
        """
        selection = screen(batch, candidates, self.supply.max_surplus, self._balances)
        num_filled = selection.num_found + self.supply.gradient_share * (
            len(candidates) - selection.num_examined + backlog
        )
        num_filled = min(max(num_filled, (len(candidates) + backlog) / self.max_surplus), len(candidates))
        is_short = selection.is_short and len(candidates) < self.max_surplus * len(batch)
        self._is_search_short = is_short and self.supply.batches_per_step > 0
        is_early = self.supply.since_step_s(now) < self.search_s
        is_searching = self._is_search_short and is_early
        # A step without a gradient takes no time, so without this pause it would keep any crowd busy.
        is_pausing = self.supply.is_barren and not selection.num_found and is_early
        num_proven = queue.num_proven - len(candidates) + num_filled
        self.supply.observe(queue._replace(num_proven=num_proven, has_batch=bool(batch) and not is_searching), now)
        return Selection(()) if is_searching or is_pausing else selection._replace(is_short=is_short)

    def after_step(
        self, quota: Quota, selection: Selection, ages: Iterable[int], num_members: int, now: float
    ) -> Quota:
        """Return the quota after a step. `ages` has the staleness of its groups."""
        record(self._balances, selection)
        self.supply.record_screening(selection)
        # Feedback alone would take many steps to follow a new batch size.
        quota = quota._replace(proven=quota.proven * self.batch_size / self._supplied_batch)
        self._supplied_batch = self.batch_size
        # The queue is always empty at the start, which must not count as a shortage.
        if self._learner.committee == 1 or len(self.supply.cycles) > 1:
            surplus = min(1 / self.supply.gradient_share, self.max_surplus)
            quota = self._demand.after_step(quota, self.supply.cycles, ages, num_members, self.batch_size, surplus)
            if self.supply.lacks_gradients:  # Feedback alone would take dozens of steps to get a crowd searching.
                num_searched = self.batch_size * min(surplus, self.supply.examined_per_find, MAX_SURPLUS_OF_FLOOR)
                least = min(SHARED_IN_FLIGHT * num_searched / num_members, self._learner.max_in_flight)
                quota = quota._replace(proven=max(quota.proven, least))
        if self._awaits_workers and not self.supply.batches_per_step:
            # A lone leader always waits for groups. The quota that follows from that would let its first friends flood it.
            quota = quota._replace(proven=min(quota.proven, self._learner.max_in_flight))
        self.lacks_searchers = self.supply.lacks_gradients and self.is_stretched(quota)
        rests = self._learner.max_surplus > 1 and self.supply.is_enough(now) and not self.lacks_searchers
        return quota._replace(leader_rests=rests, batch_size=self.batch_size)

    def is_stretched(self, quota: Quota) -> bool:
        """Whether the quota is so high that it holds no worker back."""
        return quota.proven > self._learner.max_quota() / 2

    def after_wait(self, quota: Quota, wait_s: float, now: float) -> Quota:
        """Return the quota while the learner lacks a batch, and would wait `wait_s` for it."""
        if self.supply.is_overdue(now):  # The machines for which the batch grew may have left.
            self._batch_sizes.clear()
            self.supply.resize(self._learner.groups_per_step)
        raised = self._demand.after_wait(quota, wait_s, now)
        quota = raised or quota._replace(leader_rests=quota.leader_rests and self.supply.is_enough(now))
        return quota._replace(batch_size=self.batch_size)
