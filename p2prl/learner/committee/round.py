"""Carry out the plan of one shared step, and time its learners. No I/O, no clock.

A learner's work unit is settled only when it asks, by assigning the free groups again, since members get a version in no
fixed order. So a member that comes late, or never, leaves its groups to the others. A leader with nothing left to do takes
over any unit that it can compute sooner than its member is expected to deliver it.

Each group is free, in one learner's unit, or done.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2prl.allocation.gradients import Learner, Plan, assign_groups
from p2prl.allocation.timings import Timings
from p2prl.records import Hash
from p2prl.trainer.parallel.messages import GroupIds

DELAY_FACTOR = 2.0  # A straggler is assumed to need this multiple of its delay so far to finish.


@dataclass
class Unit:
    group_ids: GroupIds
    num_tokens: float
    begun_at: float
    offered_at: float | None = None


class Round:
    def __init__(self, leader: str, plan: Plan, sizes: Mapping[Hash, float], timings: Timings, now: float) -> None:
        self.units: dict[str, Unit] = {}  # These units are being computed or uploaded.
        # The leader took these units from stragglers, who may still compute them.
        self.taken_over: dict[str, Unit] = {}
        self.dropped = set[str]()  # These members failed during the step.
        self._leader = leader
        self._learners = dict(plan.learners)
        self._sizes = sizes
        self._free = dict(sizes)
        self._timings = timings
        self._began_at = now
        self._patient_until = now + plan.patience_s
        self._absent = set(plan.learners)  # These learners have yet to ask for their main unit.
        self._timed = set[str]()
        self._unsampled = set(plan.sampled)

    @property
    def is_over(self) -> bool:
        return not self._free and not self.units

    def assign(self, peer: str, now: float) -> GroupIds:
        """Return an idle learner's work unit, or (). It gets the same one again if the reply was lost."""
        if peer not in self._learners:
            return ()
        if unit := self.units.get(peer):
            return unit.group_ids if unit.offered_at is None else ()
        self._absent.discard(peer)
        awaits_members = now < self._patient_until and bool(self._absent or self.units)
        if peer in self._timed and awaits_members:
            return ()
        if peer == self._leader and not self._free:
            self._take_over(now)
        if group_ids := assign_groups(self._free, self._available(peer, now)).units.get(peer, ()):
            if peer in self._unsampled:
                group_ids = self._sample_of(peer, group_ids, now)
            self.units[peer] = Unit(group_ids, sum(map(self._free.pop, group_ids)), now)
        return group_ids

    def _sample_of(self, member: str, group_ids: GroupIds, now: float) -> GroupIds:
        """Return one group, so that its check is cheap, and keep the others until the member asks again."""
        self._unsampled.remove(member)
        largest = max(group_ids, key=self._sizes.__getitem__)
        if len(group_ids) > 1:
            learner = self._learners[member]._replace(ready_s=now - self._began_at)
            self._learners[member] = learner._replace(ready_s=learner.delivery_s(self._sizes[largest]))
            self._absent.add(member)
        return (largest,)

    def record_offer(self, peer: str, now: float) -> None:
        """Record that a learner has computed its unit. Only main units are timed, since fixed costs dominate the rest."""
        unit = self.units[peer]
        unit.offered_at = now
        if peer not in self._timed | self._absent:
            self._timed.add(peer)
            self._timings.record_compute_time(peer, unit.num_tokens, now - unit.begun_at)

    def record_arrival(self, peer: str, now: float) -> None:
        offered_at = self.units.pop(peer).offered_at
        assert offered_at is not None
        self._timings.record_upload_time(peer, now - offered_at)

    def drop(self, member: str, refused: GroupIds = ()) -> None:
        """Go on without a member. Its unit is free again, and so are the groups of a gradient that was `refused`."""
        self._free |= {group: self._sizes[group] for group in refused}
        self._release(member)
        self._timings.record_failure(member)
        self.dropped.add(member)

    def _release(self, member: str) -> None:
        self._learners.pop(member, None)
        if unit := self.units.pop(member, None):
            self._free |= {group: self._sizes[group] for group in unit.group_ids}

    def _available(self, asking: str, now: float) -> dict[str, Learner]:
        """Return the learners that free groups are kept for: the one that asks, the leader, and those yet to come."""
        available = {asking: self._learners[asking]._replace(ready_s=0.0)}
        for peer, learner in self._learners.items():
            if peer in self._absent:
                available[peer] = learner._replace(ready_s=_left_s(self._began_at + learner.ready_s, now))
            elif peer == self._leader:
                available[peer] = learner._replace(ready_s=self._computing_s(peer, now) if peer in self.units else 0.0)
        return available

    def _computing_s(self, peer: str, now: float) -> float:
        unit = self.units[peer]
        return _left_s(unit.begun_at + unit.num_tokens * self._learners[peer].token_s, now)

    def _take_over(self, now: float) -> None:
        """Take back the unit of the straggler that delays the step most, and lower that member's estimated speed."""
        gains = {}
        for peer, unit in self.units.items():
            due_at = unit.begun_at + self._learners[peer]._replace(ready_s=0.0).delivery_s(unit.num_tokens)
            gains[peer] = DELAY_FACTOR * (now - due_at) - unit.num_tokens * self._learners[self._leader].token_s
        if max(gains.values(), default=0.0) <= 0:
            return
        member = max(gains, key=gains.__getitem__)
        unit = self.taken_over[member] = self.units[member]
        if unit.offered_at is None:
            self._timings.record_compute_time(member, unit.num_tokens, DELAY_FACTOR * (now - unit.begun_at))
        else:
            self._timings.record_upload_time(member, DELAY_FACTOR * (now - unit.offered_at))
        self._release(member)


def _left_s(due_at: float, now: float) -> float:
    return max(due_at - now, DELAY_FACTOR * (now - due_at))
