"""The in-flight quota (`allowance` on the wire): each worker generates only as many groups as the learner can use.

The leader announces quotas in leases (its signed heartbeats) and manifests (the signed records of versions). A worker's key
is new until enough of its groups were verified, and proven after that. Screening picks each batch from up to
`learner.screening` times as many groups, and so raises the demand.

A group is in flight from the start of its sampling until it is trained on or given up. A leader can't count the workers of a
large swarm, and needn't: where groups are to spare it lowers the quota of all, and where some are missing it raises it.

Proven workers have one quota and new ones another, so what new keys generate costs the others nothing. A
quota never falls to 0: a swarm in which nobody generates begins again.
"""

import math
from collections import deque
from collections.abc import Iterable
from statistics import fmean
from typing import NamedTuple, Self

import msgspec

from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.recipe.sections import LearnerSection
from p2prl.records import Lease, Manifest

THOUSANDTHS = 1000  # leases carry quotas as integer thousandths
METRICS = "allowance", "new_allowance"  # in a manifest
IN_FLIGHT = 3  # steps' worth of groups at first: in the step, ready for the next one, being sampled
SPARE = 1 / 30  # target surplus, in batches per version of max_age: small enough that few groups expire
TREND = 0.5  # weight of a shrinking surplus's trend in its forecast
# A shortage raises the quota only below a staleness of max_age / this: more groups would just expire.
STALENESS_MARGIN = 1.5
MAX_CHANGE = 0.5  # relative change of the quota in one step
MAX_AHEAD = 1.75  # cap, as a multiple of the quota under which the step's groups were sampled
GROWTH = 4  # factor by which the quota rises when no group arrives at all
FIRST_S = 10.0  # assumed time in flight, used to stagger the workers' first groups


class Quota(NamedTuple):
    """Groups that one worker may have in flight: a proven one, and one whose key is new."""

    proven: float
    new: float

    @classmethod
    def of(cls, lease: Lease) -> Self:
        """Read a lease. One without quotas, as leaders of older releases send, sets no limit."""
        return cls(*(quota / THOUSANDTHS or math.inf for quota in (lease.allowance, lease.new_allowance)))

    @classmethod
    def since(cls, lease: Lease | None, head: Manifest | None) -> Self | None:
        """Read a manifest that the leader made after its lease. Most nodes hear few leases, but get every manifest."""
        if lease is None or head is None or head.learner != lease.leader or head.version <= lease.head:
            return None
        quotas = [head.metrics.get(name, 0.0) for name in METRICS]
        return cls(*quotas) if all(quota > 0 for quota in quotas) else None

    def in_metrics(self) -> dict[str, float]:
        return dict(zip(METRICS, (quota / THOUSANDTHS for quota in self.in_lease()), strict=True))

    def in_lease(self) -> tuple[int, int]:
        proven, new = (max(1, round(quota * THOUSANDTHS)) if math.isfinite(quota) else 0 for quota in self)
        return proven, new


class Supply(msgspec.Struct, frozen=True):
    """The supply of groups that a learner found when it was free for a step.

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
    challengers: float = 0.0  # groups that screening wants beside a step's; `spare` is beyond these too


def initial_quota(learner: LearnerSection, num_workers: int) -> Quota:
    """Return the quota of a swarm that has not trained yet."""
    per_worker = min(learner.max_in_flight, IN_FLIGHT * learner.groups_per_step / num_workers)
    return Quota(per_worker * (learner.screening if num_workers > 1 else 1), per_worker / NEWCOMER_ONE_IN)


def with_floor(quota: Quota, learner: LearnerSection, num_workers: int) -> Quota:
    """Leave each worker its share of one step, so that workers that ignore their quota can't drive down all others'."""
    share = min(learner.max_in_flight, learner.groups_per_step / num_workers)
    return Quota(max(quota.proven, share), max(quota.new, share / NEWCOMER_ONE_IN))


def after_step(quota: float, supply: Supply, max_age: int) -> float:
    """Return a worker's next quota: a feedback controller that steers the surplus of groups towards a target.

    A change takes effect after about `age` versions, so it is spread over that delay, and a cut is smaller if the surplus
    is already shrinking. That trend never raises the quota: when groups arrive in bursts, the surplus shrinks at most
    steps. A learner that waits as long as it trains needs twice as many groups.
    """
    delay = 1 + supply.age
    goal = supply.wanted * min(1.0, SPARE * max_age)
    expected = max(supply.spare + TREND * delay * min(0.0, supply.spare - supply.before), min(supply.spare, goal))
    in_flight = (supply.wanted + supply.challengers) * (1 + delay) + max(0.0, supply.spare)
    change = (goal - expected) / in_flight / (2 * delay)
    if supply.spare < 0:
        room = max(0.0, 1 - STALENESS_MARGIN * supply.age / max_age)
        change = room * max(change, supply.waited / delay)
    elif supply.spare > 0:
        change -= min(1.0, supply.expired / supply.wanted) / delay
    return quota * (1 + max(-MAX_CHANGE, min(change, MAX_CHANGE)))


class QuotaController:
    """Measures the supply of groups at this node's learner, and derives the next quotas from it."""

    def __init__(self, learner: LearnerSection) -> None:
        self._learner = learner
        self._surplus: Quota | None = None  # groups to spare when the learner was free, of proven and of new workers
        self._previous_surplus = Quota(0.0, 0.0)
        self._expired = set[bytes]()
        self._challengers = 0.0
        self._waits_since: float | None = None
        self._announced = deque[Quota](maxlen=1 + learner.max_age)  # under the last versions, the newest first

    def free(self, num_proven: int, num_new: int) -> None:
        """Record how many groups a step may use. Only the first call after a step counts, before any waiting."""
        if self._surplus is None:
            wanted = self._learner.groups_per_step
            self._surplus = Quota(num_proven - wanted, num_new - wanted / NEWCOMER_ONE_IN)

    def can_screen(self, num_challengers: float) -> None:
        """Record how many groups screening could use in addition to the batch."""
        self._challengers = num_challengers

    def expired(self, group_ids: Iterable[bytes]) -> None:
        """Count groups of proven workers that grew too old while they waited."""
        self._expired.update(group_ids)

    def after_wait(self, before: Quota, wait_s: float, now: float) -> Quota | None:
        """Return GROWTH times the quota when no group has come for as long as the learner waits for a full step.

        The first quota follows from the number of members, which false keys can make as large as they like. `wait_s` is
        how long the learner would wait now.
        """
        if wait_s < self._learner.longest_wait_s:
            self._waits_since = None  # there are some groups
            return None
        since = self._waits_since = now if self._waits_since is None else self._waits_since
        if now - since <= self._learner.longest_wait_s:
            return None
        self._waits_since = now
        proven, new = (GROWTH * max(quota, 1 / THOUSANDTHS) for quota in before)
        return Quota(min(proven, self._learner.max_quota), min(new, self._learner.max_in_flight))

    def after_step(self, before: Quota, ages: Iterable[int], waited: float) -> Quota:
        """Return the quota after a step on groups of these ages, for which the learner waited so many steps' time."""
        self._waits_since = None
        surplus = self._surplus or self._previous_surplus
        last = self._previous_surplus
        age = fmean(ages)
        self._surplus = None
        self._previous_surplus = surplus
        learner = self._learner
        wanted = self._learner.groups_per_step
        supply = Supply(
            spare=surplus.proven - self._challengers,
            before=last.proven - self._challengers,
            wanted=wanted,
            age=age,
            waited=waited,
            expired=len(self._expired),
            challengers=self._challengers,
        )
        self._expired = set()
        proven = after_step(before.proven, supply, learner.max_age)
        new = after_step(
            before.new, Supply(surplus.new, last.new, wanted / NEWCOMER_ONE_IN, age, waited), learner.max_age
        )
        # Groups are missing because of the quota under which they were sampled: a rise since then is still on its way.
        self._announced.appendleft(before)
        at_sampling = self._announced[min(round(age), len(self._announced) - 1)]
        minimum = 1 / THOUSANDTHS
        proven = min(proven, max(before.proven, MAX_AHEAD * at_sampling.proven))
        proven = max(minimum, min(proven, learner.max_quota))
        return Quota(proven, max(minimum, min(new, proven, learner.max_in_flight)))


class InFlightSlots:
    """Turns a quota into whole groups. With 2.4 a worker has 2 in flight all the time, and a third 40 % of the time.

    `chance` (0 to 1) differs between workers, so that they don't all begin at once.
    """

    def __init__(self, chance: float) -> None:
        self._chance = chance
        self._asked_at = 0.0
        self._uses_extra_slot = False  # the slot that stands for the quota's fractional part
        self._owed_s: float | None = None  # time of using that slot that must be repaid by leaving it empty

    def now(self, allowed: float, num_in_flight: int, now: float) -> int:
        """Return how many groups may be in flight now. The caller then begins as many as are missing."""
        whole = int(allowed)
        fraction = allowed % 1
        if self._owed_s is None:  # as if the worker had always been here
            self._owed_s = FIRST_S * max(0.0, self._chance - fraction)
            self._asked_at = now
        elapsed_s = now - self._asked_at
        self._asked_at = now
        if self._uses_extra_slot:
            self._owed_s += elapsed_s
        elif self._owed_s > 0:
            self._owed_s -= elapsed_s * fraction / (1 - fraction)
        self._uses_extra_slot = fraction > 0 and (num_in_flight == whole + 1 or self._owed_s <= 0)
        return whole + self._uses_extra_slot
