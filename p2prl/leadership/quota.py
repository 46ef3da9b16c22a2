"""The in-flight quota (`allowance` on the wire): each worker generates only as many groups as the learner can use.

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

THOUSANDTHS = 1000  # in a lease
METRICS = "allowance", "new_allowance"  # in a manifest
IN_FLIGHT = 3  # steps' worth of groups at first: in the step, ready for the next one, being sampled
SPARE = 1 / 30  # of a step for each version of max_age: of the groups that are passed over, few then grow too old
TREND = 0.5
YOUNG = 1.5  # where groups have two thirds of max_age when they are trained on, more of them would only grow too old
MAX_CHANGE = 0.5
MAX_AHEAD = 1.75  # times the quota under which the groups of a step were sampled
GROWTH = 4
FIRST_S = 10.0  # a group is taken to be in flight for so long before the first one was


class Quota(NamedTuple):
    """Groups that one worker may have in flight: a proven one, and one whose key is new."""

    proven: float
    new: float

    @classmethod
    def of(cls, lease: Lease) -> Self:
        """Read a lease. One without quotas, as leaders of older releases send, sets no limit."""
        return cls(*(each / THOUSANDTHS or math.inf for each in (lease.allowance, lease.new_allowance)))

    @classmethod
    def since(cls, lease: Lease | None, head: Manifest | None) -> Self | None:
        """Read a manifest that the leader made after its lease. Most nodes hear few leases, but get every manifest."""
        if lease is None or head is None or head.learner != lease.leader or head.version <= lease.head:
            return None
        found = [head.metrics.get(name, 0.0) for name in METRICS]
        return cls(*found) if all(each > 0 for each in found) else None

    def in_metrics(self) -> dict[str, float]:
        return dict(zip(METRICS, (each / THOUSANDTHS for each in self.in_lease()), strict=True))

    def in_lease(self) -> tuple[int, int]:
        proven, new = (max(1, round(each * THOUSANDTHS)) if math.isfinite(each) else 0 for each in self)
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


def first(learner: LearnerSection, num_workers: int) -> Quota:
    """Return the quota of a swarm that has not trained yet."""
    each = min(learner.max_in_flight, IN_FLIGHT * learner.groups_per_step / num_workers)
    return Quota(each * (learner.screening if num_workers > 1 else 1), each / NEWCOMER_ONE_IN)


def with_floor(quota: Quota, learner: LearnerSection, num_workers: int) -> Quota:
    """Leave each worker its share of one step: workers that ignore their quota must not talk that of all others down."""
    share = min(learner.max_in_flight, learner.groups_per_step / num_workers)
    return Quota(max(quota.proven, share), max(quota.new, share / NEWCOMER_ONE_IN))


def after_step(each: float, found: Supply, max_age: int) -> float:
    """Return what one worker may have in flight from now on.

    A change has its effect after about `age` versions. So it is made in parts, and it is smaller while the groups to spare
    are getting fewer already. That never raises the quota: where groups come in bursts, they get fewer at most steps. A
    learner that waits as long as it steps needs twice as many groups.
    """
    delay = 1 + found.age
    goal = found.wanted * min(1.0, SPARE * max_age)
    expected = max(found.spare + TREND * delay * min(0.0, found.spare - found.before), min(found.spare, goal))
    in_flight = (found.wanted + found.challengers) * (1 + delay) + max(0.0, found.spare)
    change = (goal - expected) / in_flight / (2 * delay)
    if found.spare < 0:
        room = max(0.0, 1 - YOUNG * found.age / max_age)
        change = room * max(change, found.waited / delay)
    elif found.spare > 0:
        change -= min(1.0, found.expired / found.wanted) / delay
    return each * (1 + max(-MAX_CHANGE, min(change, MAX_CHANGE)))


class Demand:
    """Watches what the learner of this node finds."""

    def __init__(self, learner: LearnerSection) -> None:
        self._learner = learner
        self._found: Quota | None = None  # groups to spare when the learner was free, of proven and of new workers
        self._before = Quota(0.0, 0.0)
        self._expired = set[bytes]()
        self._challengers = 0.0
        self._waits_since: float | None = None
        self._announced = deque[Quota](maxlen=1 + learner.max_age)  # under the last versions, the newest first

    def free(self, num_proven: int, num_new: int) -> None:
        """Take the numbers of groups that a step may use. Only the first call after a step counts, before any waiting."""
        if self._found is None:
            wanted = self._learner.groups_per_step
            self._found = Quota(num_proven - wanted, num_new - wanted / NEWCOMER_ONE_IN)

    def can_screen(self, num_challengers: float) -> None:
        """Take the number of groups that screening could use beside those of the step."""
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
        proven, new = (GROWTH * max(each, 1 / THOUSANDTHS) for each in before)
        return Quota(min(proven, self._learner.max_quota), min(new, self._learner.max_in_flight))

    def after_step(self, before: Quota, ages: Iterable[int], waited: float) -> Quota:
        """Return the quota after a step on groups of these ages, for which the learner waited so many steps' time."""
        self._waits_since = None
        found = self._found or self._before
        last = self._before
        age = fmean(ages)
        self._found = None
        self._before = found
        learner = self._learner
        wanted = self._learner.groups_per_step
        supply = Supply(
            spare=found.proven - self._challengers,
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
            before.new, Supply(found.new, last.new, wanted / NEWCOMER_ONE_IN, age, waited), learner.max_age
        )
        # Groups are missing because of the quota under which they were sampled: a rise since then is still on its way.
        self._announced.appendleft(before)
        then = self._announced[min(round(age), len(self._announced) - 1)]
        least = 1 / THOUSANDTHS
        proven = min(proven, max(before.proven, MAX_AHEAD * then.proven))
        proven = max(least, min(proven, learner.max_quota))
        return Quota(proven, max(least, min(new, proven, learner.max_in_flight)))


class InFlightSlots:
    """Turns a quota into whole groups. With 2.4 a worker has 2 in flight all the time, and a third 40 % of the time.

    `chance` (0 to 1) differs between workers, so that they don't all begin at once.
    """

    def __init__(self, chance: float) -> None:
        self._chance = chance
        self._asked_at = 0.0
        self._is_used = False  # whether the last place is, which the worker has at times only
        self._owed_s: float | None = None  # time of its use that is to be made up for by rest

    def now(self, allowed: float, num_in_flight: int, now: float) -> int:
        """Return how many groups may be in flight now. The caller then begins as many as are missing."""
        whole = int(allowed)
        part = allowed % 1
        if self._owed_s is None:  # as if the worker had always been here
            self._owed_s = FIRST_S * max(0.0, self._chance - part)
            self._asked_at = now
        passed_s = now - self._asked_at
        self._asked_at = now
        if self._is_used:
            self._owed_s += passed_s
        elif self._owed_s > 0:
            self._owed_s -= passed_s * part / (1 - part)
        self._is_used = part > 0 and (num_in_flight == whole + 1 or self._owed_s <= 0)
        return whole + self._is_used
