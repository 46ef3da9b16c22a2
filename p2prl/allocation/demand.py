"""Backpressure: the leader steers the in-flight quotas (`quota.py`) by the length of its queue. No I/O, no clock.

A group that is in flight beyond the running step and the next one waits, and grows stale. So the quotas aim at a reserve
that is only as large as the supply is unsteady.

Each tier of workers (`delays.py`) may begin a little less than what the fresher tiers leave missing. The reserve then
shrinks, which raises the in-flight quota, so fresher workers take over whatever they can. Where they can't, the learner
lacks groups and the rations grow. A tier always keeps a small share, which also shows when its workers become faster.
"""

import itertools
import math
from collections import Counter, deque
from collections.abc import Callable, Iterable, Sequence
from statistics import fmean

import msgspec

from p2prl.allocation.delays import NUM_TIERS, Delays
from p2prl.allocation.quota import MIN_QUOTA, Quota
from p2prl.allocation.supply import MIN_S, SUPPLY_HISTORY, Cycle
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.recipe.sections import LearnerSection

# The reserve is at most this many batches for each version of `max_age`, so that few groups expire.
RESERVE_PER_AGE = 1 / 30
MIN_RESERVE = 1 / 6  # The reserve is at least this share of a batch.
TREND_WEIGHT = 0.5  # When the queue shrinks, its forecast extrapolates this share of the trend.
# A shortage raises the quota only while staleness is below `max_age` divided by this margin.
# Beyond that, further groups would expire.
STALENESS_MARGIN = 1.5
MAX_CHANGE = 0.5  # One step changes the quota by at most this share.
MAX_AHEAD = 1.75  # The quota may rise to this multiple of the one under which the step's groups were sampled.
STALL_GROWTH = 4  # The quota is multiplied by this factor when no group arrives at all.
MIN_SHARE = 1 / 24  # Each tier may supply at least this share of the trained groups.
SLACK_BOUNDS = (1.0, 16.0)  # A tier's slack stays within these bounds. `_Rations` explains it.
SLACK_DECAY = 0.3  # While no group is missing, the slack falls by this share during one delay of the tier.
# A tier is rationed only if its groups are in flight this many times as long as the freshest ones.
SLOW_TIER_RATIO = 1.75
MOVING_SHARE = 1 / 4  # This share of the neighbouring tiers' workers may move into a tier by the next version.
CAPPED_FROM_WORKERS = 3  # From this many workers on, a stranger of a public swarm may fill only half of a batch.


class QueueState(msgspec.Struct, frozen=True):
    """The groups that a learner found when it was free for a step.

    `spare` is the number of groups beyond the `wanted` ones of a step, below 0 where some were missing, and `before` that
    number at the last step. `age` is the mean number of versions between the sampling of a group and its training. `waited`
    is the time that the learner waited for groups, in steps. `expired` groups grew too old since the last step.
    """

    spare: float
    before: float
    wanted: float
    age: float
    waited: float = 0.0
    expired: int = 0
    reserve: float = 1.0  # The controller aims at a surplus of this many batches.


def after_step(quota: float, queue: QueueState, max_age: int) -> float:
    """Return a worker's next quota: a feedback controller that steers the surplus of groups towards the reserve.

    A change takes effect after about `age` versions, so it is spread over that delay, and a cut is smaller if the surplus
    is already shrinking. That trend never raises the quota: when groups arrive in bursts, the surplus shrinks at most
    steps. A learner that waits as long as it trains needs twice as many groups.
    """
    delay = 1 + queue.age
    goal = queue.wanted * min(queue.reserve, RESERVE_PER_AGE * max_age)
    expected = max(queue.spare + TREND_WEIGHT * delay * min(0.0, queue.spare - queue.before), min(queue.spare, goal))
    in_flight = queue.wanted * (1 + delay) + max(0.0, queue.spare)
    # A cut takes effect without waiting for the steps whose groups are already queued.
    queued = max(0.0, queue.spare) / queue.wanted
    change = (goal - expected) / in_flight / max(2.0, delay - queued)
    if queue.spare < 0:
        room = max(0.0, 1 - STALENESS_MARGIN * queue.age / max_age)
        change = room * max(change, queue.waited / delay)
    elif queue.spare > 0:
        change -= min(1.0, queue.expired / queue.wanted) / delay
    return quota * (1 + max(-MAX_CHANGE, min(change, MAX_CHANGE)))


def reserve_for(counts: Sequence[float], wanted: int) -> float:
    """Return the reserve, in batches, that covers the usual change in the number of waiting groups from step to step."""
    changes = [abs(after - before) for before, after in itertools.pairwise(counts)]
    return max(MIN_RESERVE, min(1.0, fmean(changes or [0.0]) / wanted))


class _QuotaController:
    """Steers one quota, from the number of groups that wait at each step."""

    def __init__(self, max_age: int) -> None:
        self._max_age = max_age
        self._count = 0.0
        self._announced = deque[float](maxlen=1 + max_age)  # These are the last versions' quotas, the newest first.

    def next(self, quota: float, count: float, queue: QueueState) -> float:
        queue = msgspec.structs.replace(queue, spare=count - queue.wanted, before=self._count - queue.wanted)
        self._count = count
        # Groups are missing because of the quota under which they were sampled: a rise since then is still on its way.
        self._announced.appendleft(quota)
        at_sampling = self._announced[min(round(queue.age), len(self._announced) - 1)]
        return min(after_step(quota, queue, self._max_age), max(quota, MAX_AHEAD * at_sampling))


class _Rations:
    """Decides how many groups a worker of each tier may begin in one version: its ration.

    Say that a batch has 24 groups, and that fresh workers lately supplied 17. One group is set aside so that they can
    supply more, which leaves 6 missing. If the next tier has 3 workers, each gets a ration of 2. Where some of them can't
    make 2, the learner lacks groups, and a factor on the tier's rations rises: its slack. At a slack of 1.5, each may
    begin 3. While no group is missing, the slack falls back towards 1 at the rate SLACK_DECAY.
    """

    def __init__(self, delays: Delays, is_stranger: Callable[[str], bool]) -> None:
        self._is_stranger = is_stranger
        self._delays = delays
        self._arrivals = deque[Counter[str]](maxlen=SUPPLY_HISTORY)  # Each entry counts the arrivals of one step.
        self._rests = [False] * NUM_TIERS
        self._slack = [1.0] * NUM_TIERS

    def next(self, wanted: float, spare: float, waited: float, num_members: int) -> tuple[float, ...]:
        """Return each tier's ration.

        `spare` is the surplus at the last step, in batches. `waited` is the time that this step waited, in steps.
        """
        self._delays.keep_newest(2 * num_members)
        self._arrivals.append(self._delays.take_arrivals())
        tiers = self._delays.tiers()
        num_ranked = sum(tier.num_workers for tier in tiers)
        num_unranked = max(0, num_members - num_ranked)  # These workers may turn out to be in any tier.
        shares = self._shares(wanted, 1 / 2 if num_ranked >= CAPPED_FROM_WORKERS else 1.0)
        shortage = min(1.0, max(-spare, waited)) if spare < 0 else 0.0
        least_delay = min((tier.delay for tier in tiers if tier.num_workers), default=math.inf)
        rations = []
        for number, tier in enumerate(tiers):
            change = (shortage or -SLACK_DECAY) / (2 + tier.delay)
            self._slack[number] = max(SLACK_BOUNDS[0], min(self._slack[number] * (1 + change), SLACK_BOUNDS[1]))
            missing = 1 - MIN_SHARE - sum(shares[:number])
            backlog = max(0.0, spare - 1) / (2 + tier.delay)
            share = max(MIN_SHARE, self._slack[number] * missing + shortage - backlog)
            # Fresher workers send less while their groups wait, so only a reserve that runs out wakes a resting tier.
            self._rests[number] = missing <= MIN_SHARE - shortage or (self._rests[number] and spare > MIN_RESERVE)
            share = MIN_SHARE if self._rests[number] else share
            num_near = sum(other.num_workers for other in tiers[max(0, number - 1) : number + 2]) - tier.num_workers
            num_workers = max(1, tier.num_workers + num_unranked, MOVING_SHARE * num_near)
            is_freshest = 2 + tier.delay < SLOW_TIER_RATIO * (2 + least_delay)
            rations.append(math.inf if is_freshest else min(share * wanted / num_workers, rations[-1]))
        return tuple(rations)

    def _shares(self, wanted: float, cap: float) -> list[float]:
        """Return the share of a batch that each tier has lately supplied, with at most `cap` from one stranger."""
        shares = [0.0] * NUM_TIERS
        for worker, count in sum(self._arrivals, Counter[str]()).items():
            if (tier := self._delays.tier_of(worker)) is not None:
                shares[tier] += min(cap if self._is_stranger(worker) else 1.0, count / len(self._arrivals) / wanted)
        return shares


class Demand:
    """Derives the next quotas from the supply."""

    def __init__(
        self, learner: LearnerSection, delays: Delays, is_stranger: Callable[[str], bool] = lambda worker: True
    ) -> None:
        self._learner = learner
        self._rations = _Rations(delays, is_stranger)
        self._waits_since: float | None = None
        self._proven = _QuotaController(learner.max_age)
        self._new = _QuotaController(learner.max_age)

    def after_wait(self, before: Quota, wait_s: float, now: float) -> Quota | None:
        """Return STALL_GROWTH times the quota when the learner has waited for `longest_wait_s`, and no step is in sight.

        The first quota follows from the number of members, which false keys can make as large as they like. `wait_s` is
        how long the learner would wait now. All rations are lifted.
        """
        if wait_s < self._learner.longest_wait_s:
            self._waits_since = None  # A step is due soon.
            return None
        since = self._waits_since = now if self._waits_since is None else self._waits_since
        if now - since <= self._learner.longest_wait_s:
            return None
        self._waits_since = now
        return self._bounded(
            Quota(STALL_GROWTH * max(before.proven, MIN_QUOTA), STALL_GROWTH * max(before.new, MIN_QUOTA))
        )

    def after_step(
        self,
        before: Quota,
        cycles: Sequence[Cycle],
        ages: Iterable[int],
        num_members: int,
        wanted: int,
        surplus: float = 1.0,
    ) -> Quota:
        """Return the quota after a step. `ages` has the staleness of its groups.

        A batch takes `wanted` groups, and screening examines `surplus` groups for each of them.
        """
        last = cycles[-1]
        # The wait for the first batch includes the start of the engines.
        waited = last.idle_s / max(last.busy_s, MIN_S) if len(cycles) > 1 else 0.0
        reserve = reserve_for([cycle.num_proven for cycle in cycles], wanted)
        # A search finds its groups by chance, and a step that finds too few goes ahead instead of waiting.
        searched_share = 1 - 1 / surplus
        reserve = min(1.0, reserve + searched_share / math.sqrt(wanted))
        num_missing = searched_share * (wanted - last.num_proven)
        queue = QueueState(
            spare=0.0,
            before=0.0,
            wanted=wanted,
            age=fmean(ages),
            waited=max(waited, num_missing / wanted),
            expired=len(last.expired),
            reserve=reserve,
        )
        self._waits_since = None
        num_proven = last.num_proven
        proven = self._proven.next(before.proven, num_proven, queue)
        new = self._new.next(
            before.new, last.num_new, QueueState(0.0, 0.0, wanted / NEWCOMER_ONE_IN, queue.age, waited)
        )
        rations = self._rations.next(wanted * surplus, num_proven / wanted - 1, waited, num_members)
        return self._bounded(Quota(proven, min(new, proven), rations), surplus)

    def _bounded(self, quota: Quota, surplus: float = 1.0) -> Quota:
        return quota._replace(
            proven=max(MIN_QUOTA, min(quota.proven, self._learner.max_quota(surplus))),
            new=max(MIN_QUOTA, min(quota.new, self._learner.max_in_flight)),
        )
