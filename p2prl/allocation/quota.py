"""The in-flight quota: each worker generates only as many groups as the learner can use.

The leader announces quotas in leases (its signed heartbeats) and manifests. A worker's key
is new until enough of its groups were verified, and proven after that. Screening picks each batch from many more
groups, and so raises the demand.

A group is in flight from the start of its sampling until it is trained on or given up. The leader lowers the quotas where
groups are to spare, and raises them where some are missing (`demand.py`).

Proven workers have one quota and new ones another, so what new keys generate costs the others nothing. Workers whose
rollouts arrive later than others' also have a ration: the groups that they may begin in one version. Neither ever falls to
0: a swarm in which nobody generates begins again.
"""

import math
import sys
from collections.abc import Iterable, Mapping
from itertools import islice
from typing import NamedTuple, Self

from p2prl.allocation.delays import NUM_TIERS
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.recipe.sections import IN_FLIGHT, USUAL_SURPLUS, LearnerSection
from p2prl.records import Lease, Manifest
from p2prl.trust.reputation import short_peer_hash
from p2prl.trust.store import NEW_GROUPS

THOUSANDTHS = 1000  # Leases carry quotas as integer thousandths.
MIN_QUOTA = 1 / THOUSANDTHS
# A manifest carries the quotas under these names.
METRICS = ("allowance", "new_allowance", *(f"ration_{tier}" for tier in range(NUM_TIERS)))
MILLIONTHS = 1_000_000  # Rations need a finer unit, since thousands of workers may share one group.
# A committee has this many batches in flight: one in training, one in generation, and a small reserve.
SHARED_IN_FLIGHT = 2.25
SHARING_HISTORY = 4  # A member's cap lasts for this many versions after its last gradient.
STALLED_AFTER = 4.0  # A version is overdue after this multiple of the last step's compute time.
ON_PROBATION = 4.0  # A key whose probation has begun may have at least this many groups in flight.
STAGGER_S = 10.0  # Workers stagger their first groups as if each were in flight for this long.


class Quota(NamedTuple):
    """The number of groups that one worker may have in flight, if its key is `proven` and if it is `new`.

    `leader_rests` and `batch_size` stay with the leader, and are not announced.
    """

    proven: float
    new: float
    rations: tuple[float, ...] = ()  # Each tier of `delays.py` has one ration, the freshest tier first.
    leader_rests: bool = False  # Workers fill the batches, so the leader generates nothing.
    batch_size: int = 0  # The next step takes this many groups.

    @classmethod
    def of(cls, lease: Lease) -> Self:
        """Read a lease. One without quotas sets no limit."""
        proven, new = (quota / THOUSANDTHS or math.inf for quota in (lease.quota, lease.new_quota))
        return cls(proven, new, tuple(ration / MILLIONTHS or math.inf for ration in lease.rations))

    @classmethod
    def since(cls, lease: Lease | None, head: Manifest | None) -> Self | None:
        """Read a manifest that the leader made after its lease. Most nodes hear few leases, but get every manifest."""
        if lease is None or head is None or head.learner != lease.leader or head.version <= lease.head:
            return None
        proven, new, *stated = (head.metrics.get(name, 0.0) for name in METRICS)
        rations = tuple(ration if ration > 0 else math.inf for ration in stated) if any(stated) else ()
        return cls(proven, new, rations) if proven > 0 and new > 0 else None

    def ration(self, tier: int | None) -> float:
        return math.inf if tier is None or tier >= len(self.rations) else self.rations[tier]

    def in_metrics(self) -> dict[str, float]:
        quotas = [quota / THOUSANDTHS for quota in self.in_lease()]
        rations = [ration / MILLIONTHS for ration in self.rations_in_lease()]
        return dict(zip(METRICS, quotas + rations, strict=False))

    def in_lease(self) -> tuple[int, int]:
        return _fixed_point(self.proven, THOUSANDTHS), _fixed_point(self.new, THOUSANDTHS)

    def rations_in_lease(self) -> tuple[int, ...]:
        return tuple(_fixed_point(ration, MILLIONTHS) for ration in self.rations)


def _fixed_point(value: float, unit: int) -> int:
    """Return a positive number in the given fractions of 1, or 0 for one that sets no limit."""
    return max(1, round(value * unit)) if value * unit < 2**53 else 0


def initial_quota(learner: LearnerSection, num_workers: int) -> Quota:
    """Return the quota of a swarm that has not trained yet."""
    num_batches = IN_FLIGHT if learner.committee == 1 else SHARED_IN_FLIGHT
    per_worker = min(learner.max_in_flight, num_batches * learner.groups_per_step / num_workers)
    # A committee starts without a surplus, since its members may have no time to spare.
    surplus = min(learner.max_surplus, USUAL_SURPLUS) if learner.committee == 1 else 1
    return Quota(per_worker * surplus, per_worker / NEWCOMER_ONE_IN)


def with_floor(quota: Quota, learner: LearnerSection, num_workers: int) -> Quota:
    """Leave each worker its share of one step, so that workers that ignore their quota can't drive down all others'."""
    share = min(learner.max_in_flight, learner.groups_per_step / num_workers)
    return quota._replace(proven=max(quota.proven, share), new=max(quota.new, share / NEWCOMER_ONE_IN))


def leaders_quota(quota: Quota, learner: LearnerSection, num_missing: int) -> float:
    """Return the groups in flight of a leader whose next batch lacks so many. A surplus would slow its trainer."""
    share = min(quota.proven, learner.max_quota()) / min(learner.max_surplus, USUAL_SURPLUS)
    return 0.0 if quota.leader_rests else max(share, num_missing)


def overlapping_quota(learner: LearnerSection, num_waiting: int, num_missing: int) -> float:
    """Return the groups in flight of a lone leader whose GPU generates while it trains. So many wait for the trainer.

    A GPU takes hardly longer for a token of several batches than of one. So it samples as many groups as a worker may, as
    long as the trainer keeps up. A recipe without a surplus keeps its `max_in_flight`.
    """
    batch_size = learner.groups_per_step
    if learner.max_surplus == 1:
        return max(learner.max_in_flight, num_missing)
    is_trainer_behind = num_waiting > 2 * batch_size  # One batch is in training, and one is ready.
    num_sampled = min(learner.max_quota(), batch_size * learner.max_age / 4)
    return max(0 if is_trainer_behind else num_sampled + min(num_waiting, batch_size), num_missing)


def on_probation(quota: float, num_checked: int) -> float:
    """Return the groups in flight of a new key that audits must prove.

    Its first group may wait for a long time, and further ones would only grow stale beside it. Once the leader has trained
    on one, it takes this key's groups first, so they must not be held back by the quota of all that still wait.
    """
    return max(quota, ON_PROBATION) if num_checked else min(quota, 1.0)


def when_called(num_checked: int) -> float:
    """Like `on_probation`, for a key that the leader has called. Those that have come furthest are checked first."""
    return max(1.0, min(ON_PROBATION * num_checked, NEW_GROUPS - num_checked))


def member_cap(member: str, speeds: Mapping[str, float], num_groups: int) -> float:
    """Return a member's share of the groups in flight, by its speed, where a step uses up `num_groups`.

    Staleness is about the number of batches in flight, minus one. Feedback on the queue can't keep that low for members,
    who all generate between their gradients, and so deliver in bursts. Other workers have no cap, since slow and distant
    ones need more groups in flight for the same throughput.
    """
    if not speeds.get(member):
        return math.inf
    # A stranger may fill only half of a batch, so slow members keep enough to fill the rest.
    share = max(speeds[member] / sum(speeds.values()), 0.5 / len(speeds))
    return max(1.0, SHARED_IN_FLIGHT * num_groups * share)


def cap_from_versions(member: str, newest_first: Iterable[Manifest], learner: LearnerSection, since_s: float) -> float:
    """Return the `member_cap` that follows from the last versions, which state the speeds that their leader measured.

    Only members that generate get a share. `since_s` is the time since the last version. When the next one is overdue,
    the cap is lifted, since the members that hold the other shares may have left.
    """
    recent = list(islice(newest_first, SHARING_HISTORY))
    if not recent or since_s > STALLED_AFTER * recent[0].metrics.get("wall_s", 0.0):
        return math.inf
    head = recent[0]
    measured = {part.member: part.speed for each in reversed(recent) for part in each.parts}
    measured.pop(head.learner, None)
    workers = {tag for each in recent for tag in each.workers}
    speeds = {peer: speed for peer, speed in measured.items() if peer == member or short_peer_hash(peer) in workers}
    return member_cap(member, speeds, max(learner.groups_per_step, len(head.group_ids) + len(head.screened_out)))


class RationCredit:
    """Saves up a worker's ration from version to version, and turns it into whole groups.

    `chance` (0 to 1) differs between workers, so that they don't all begin at once.
    """

    def __init__(self, chance: float) -> None:
        self._credit = chance
        self._step: int | None = None

    def available(self, quota: Quota, tier: int | None, step: int) -> int | None:
        """Return how many groups may begin while the swarm is at this step, or None if this tier has no ration."""
        num_versions = 0 if self._step is None else max(0, step - self._step)
        self._step = step
        ration = quota.ration(tier)
        if math.isinf(ration):
            return None
        self._credit = min(self._credit + ration * num_versions, 1 + max(ration, quota.proven), sys.maxsize)
        return int(self._credit)

    def spend(self, num_groups: int) -> None:
        self._credit -= num_groups


class InFlightSlots:
    """Turns a quota into whole groups. With 2.4 a worker has 2 in flight all the time, and a third 40 % of the time.

    `chance` (0 to 1) differs between workers, so that they don't all begin at once.
    """

    def __init__(self, chance: float) -> None:
        self._chance = chance
        self._asked_at = 0.0
        self._uses_extra_slot = False  # The extra slot stands for the quota's fractional part.
        self._owed_s: float | None = None  # Time in the extra slot is repaid by leaving that slot empty.

    def now(self, allowed: float, num_in_flight: int, now: float) -> int:
        """Return how many groups may be in flight now. The caller then begins as many as are missing."""
        whole = int(allowed)
        fraction = allowed % 1
        if self._owed_s is None:  # Start at a random phase, as if the worker had always been here.
            self._owed_s = STAGGER_S * max(0.0, self._chance - fraction)
            self._asked_at = now
        elapsed_s = now - self._asked_at
        self._asked_at = now
        if self._uses_extra_slot:
            self._owed_s += elapsed_s
        elif self._owed_s > 0:
            self._owed_s -= elapsed_s * fraction / (1 - fraction)
        self._uses_extra_slot = fraction > 0 and (num_in_flight == whole + 1 or self._owed_s <= 0)
        return whole + self._uses_extra_slot
