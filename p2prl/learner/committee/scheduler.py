"""Divide one step's groups among learners of different speeds. No I/O, no clock.

Each learner gets a work unit (a set of groups), sized so that all partial gradients arrive at the same time, judging by how
long each took to join, compute and upload before. When no group is left, an idle learner gets a backup copy of a late work
unit, and the first result counts.

A member that needs longer to load a version than the others need for the whole round would never get work, and so never be
measured. So a round occasionally reserves a group for such members, and waits for their partial gradients.

A group is unassigned or in one work unit. A work unit has at most one accepted partial gradient, and the round ends when
each has one. The leader's own work units are never copied, since it can't continue before it has finished them. Speeds are
measured, never self-reported.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from p2prl.records import Hash
from p2prl.trainer.parallel.messages import MAX_UNIT_GROUPS, GroupIds

MAX_UNFINISHED = 2  # unfinished work units per learner: it computes one while it uploads the other's gradient
UNIT_S = 20.0  # the longest compute time of a work unit, on fast connections
UNIT_SENDS = 12  # on slow ones, this multiple of the time to upload a gradient, which has a fixed size
DELAY_FACTOR = 4  # an overdue learner is assumed to need this multiple of its delay to finish
# An overrun by this fraction is no delay: estimates are optimistic, and a round must wait for a copy that the leader
# starts.
GRACE = 0.1
ESTIMATE_DECAY = 0.95  # shrinks the time estimates of a learner that got no work, so that it is tried again
SOON_S = 2.0  # times below this are mostly noise, so all learners that deliver by then get equal shares
MISSED = 4  # consecutive rounds that a ready member may miss before a round waits for it
WAIT_S = 10.0  # the longest such wait
WAIT_SHARE = 0.05  # of the time, for all such waits
MIN_S = 1e-3


@dataclass
class Pace:
    """A learner's seconds per token, per gradient upload, and from a round's start to its first request. 0: unknown."""

    token_s: float = 0.0
    send_s: float = 0.0
    join_s: float = 0.0


@dataclass
class Work:
    """A work unit. `begun` and `offered` say when each learner got it and when it had computed it."""

    num_tokens: int
    begun: dict[str, float]
    offered: dict[str, float] = field(default_factory=dict)
    done_by: str = ""
    is_inherited: bool = False  # from an earlier leader: its times say nothing


class WorkScheduler:
    """Schedules one round (the work on one step) at a time. Speed estimates carry over between rounds."""

    def __init__(self, leader: str) -> None:
        self.units: dict[GroupIds, Work] = {}
        self._leader = leader
        self._began = 0.0
        self._sizes: Mapping[Hash, int] = {}
        self._unassigned: list[Hash] = []
        self._paces: dict[str, Pace] = {}
        self._asked_at: dict[str, float] = {}  # when each learner was idle last, in this round
        self._expected: list[str] = []  # learners of the round before
        self._expected_next: set[str] = set()
        self._dropped: set[str] = set()  # learners excluded from this round
        self._ready: set[str] = set()  # members that asked for work since the last round began, under any version
        self._missed = Counter[str]()  # by member: rounds since its last accepted partial gradient
        self._awaited: set[str] = set()  # members that this round waits for
        self._may_wait_at = 0.0
        self._charged_from = 0.0  # when the wait budget has recovered from earlier rounds

    @property
    def is_over(self) -> bool:
        return not self._unassigned and all(work.done_by for work in self.units.values())

    def speeds(self) -> dict[str, int]:
        """Return the tokens a second of the learners that were measured."""
        return {peer: math.ceil(1 / pace.token_s) for peer, pace in self._paces.items() if pace.token_s}

    def expect(self, peer: str, speed: int = 0) -> None:
        """Plan the next round with a learner, at the speed that the last leader measured; 0: none did."""
        self._paces.setdefault(peer, Pace(1 / speed if speed else 0.0))
        self._expected_next.add(peer)

    def wants_work(self, peer: str) -> None:
        """Note that a member's trainer is ready, though it may hold an older version."""
        self._ready.add(peer)

    def begin(self, sizes: Mapping[Hash, int], inherited: Mapping[GroupIds, str], now: float) -> None:
        """Open a round for groups with so many tokens. `inherited`: work units that learners have from an earlier leader."""
        # Lower the estimates of learners that got no work, but no upload time below the fastest one measured.
        sends = (self._paces[work.done_by].send_s for work in self.units.values() if work.done_by)
        fastest_s = min((send_s for send_s in sends if send_s > MIN_S), default=0.0)
        for peer in (self._expected_next | self._asked_at.keys()) - {
            peer for work in self.units.values() for peer in work.begun
        }:
            pace = self._paces[peer]
            pace.token_s *= ESTIMATE_DECAY
            pace.send_s = max(pace.send_s * ESTIMATE_DECAY**4, min(pace.send_s, fastest_s)) or fastest_s
        self._expected = sorted((self._expected_next | self._asked_at.keys()) - self._dropped)
        self._choose_awaited(now)
        self._asked_at = {}
        self._expected_next = set()
        self._dropped = set()
        self._sizes = sizes
        self._unassigned = list(sizes)
        self.units = {}
        self._began = now
        for unit, peer in inherited.items():
            if {*unit} <= {*self._unassigned}:
                self._paces.setdefault(peer, Pace())
                self._assign(peer, unit, now).is_inherited = True

    def _choose_awaited(self, now: float) -> None:
        self._missed.update(sorted({*self._missed, *self._ready}))
        for work in self.units.values():
            self._missed.pop(work.done_by, None)
        is_due = any(self._missed[peer] > MISSED and self._may_wait_for(peer, now) for peer in self._ready)
        self._charged_from = max(self._may_wait_at, now)
        self._awaited = {peer for peer in self._ready if is_due and self._missed[peer]}
        self._ready = set()

    def _may_wait_for(self, peer: str, now: float) -> bool:
        """Whether the budget allows a wait. An unmeasured member may overdraw it once, so that others can't starve it."""
        is_measured = self._paces.get(peer, Pace()).token_s > 0
        return now >= self._may_wait_at - (0.0 if is_measured else WAIT_S / WAIT_SHARE)

    def _waiting_for(self, now: float) -> set[str]:
        return self._awaited - self._dropped if now < self._began + WAIT_S else set()

    def ask(self, peer: str, now: float) -> GroupIds:
        """Return a work unit for an idle learner, or ().

        It gets a work unit again until it offers the partial gradient: replies can be lost.
        """
        pace = self._paces.setdefault(peer, Pace())
        unfinished = dict(self._unfinished(peer))
        if peer not in self._asked_at:
            pace.join_s = _estimate(pace.join_s, now - self._began)
        self._asked_at[peer] = now
        if repeated := next((unit for unit, work in unfinished.items() if peer not in work.offered), ()):
            return repeated
        if peer in self._dropped or len(unfinished) >= MAX_UNFINISHED:
            return ()
        if not self._unassigned:
            return self._assign_backup(peer, now) if now > self._began + SOON_S else ()
        size = self._unit_size(peer, now)
        unserved = self._waiting_for(now) - {learner for work in self.units.values() for learner in work.begun}
        size = max(size, 1) if peer in unserved else max(0, min(size, len(self._unassigned) - len(unserved)))
        if unit := tuple(self._unassigned[:size]):
            self._assign(peer, unit, now)
        return unit

    def offer(self, peer: str, unit: GroupIds, now: float) -> bool:
        """Note that a learner has computed a work unit; return whether its partial gradient is wanted."""
        work = self.units.get(unit)
        if work is None or work.done_by or peer not in work.begun or peer in work.offered:
            return False
        work.offered[peer] = now
        pace = self._paces[peer]
        if not work.is_inherited:
            pace.token_s = _estimate(pace.token_s, max(now - work.begun[peer], MIN_S) / work.num_tokens)
        return True

    def arrive(self, peer: str, unit: GroupIds, now: float) -> bool:
        """Note that an offered partial gradient is here; return whether it counts.

        Learners that it overtook count as slower.
        """
        work = self.units.get(unit)
        if work is None or work.done_by or peer not in work.begun:
            return False
        work.done_by = peer
        if self._awaited:
            self._may_wait_at = self._charged_from + (now - self._began) / WAIT_SHARE
        for other, begun in work.begun.items():
            pace = self._paces[other]
            took_s = now - work.offered.get(other, begun)
            if other == peer:
                pace.send_s = _mean(pace.send_s, took_s)
            elif other in work.offered:
                pace.send_s = max(pace.send_s, took_s)
            elif took_s > pace.token_s * work.num_tokens:
                pace.token_s = 2 * took_s / work.num_tokens
        return True

    def busy(self) -> set[str]:
        """Return the other learners whose partial gradients are awaited."""
        return {peer for work in self.units.values() if not work.done_by for peer in work.begun} - {self._leader}

    def drop(self, peer: str) -> None:
        """Go on without a learner for this round. Groups that it alone had are free again."""
        self._dropped.add(peer)
        for unit, work in list(self._unfinished(peer)):
            del work.begun[peer]
            if not work.begun:
                del self.units[unit]
                self._unassigned += unit

    def _unfinished(self, peer: str) -> Iterator[tuple[GroupIds, Work]]:
        return ((unit, work) for unit, work in self.units.items() if peer in work.begun and not work.done_by)

    def _assign(self, peer: str, unit: GroupIds, now: float) -> Work:
        taken = {*unit}
        self._unassigned = [group for group in self._unassigned if group not in taken]
        work = self.units[unit] = Work(sum(self._sizes[group] for group in unit), {peer: now})
        return work

    def _unit_size(self, peer: str, now: float) -> int:
        """Deal out the free groups, each to the learner that would deliver it first, and return the peer's next ones."""
        if not self._paces[peer].token_s:
            return 1
        paces = {
            learner: self._paces[learner]
            for learner in (*self._asked_at, *self._expected)
            if learner not in self._dropped
        }
        tokens = sum(self._sizes[group] for group in self._unassigned) / len(self._unassigned)
        group_s = {learner: pace.token_s * tokens for learner, pace in paces.items() if pace.token_s}
        first_s = {learner: self._delivery_s(learner, took_s, now) for learner, took_s in group_s.items()}

        def priority(learner: str, num: int) -> tuple[float, int, bool, str]:
            end_s = max(first_s[learner] + num * group_s[learner], self._began + SOON_S - now)
            return end_s, num_assigned[learner] + num, learner != peer, learner

        num_assigned = Counter(learner for unit, work in self.units.items() for learner in work.begun for _ in unit)
        queue = sorted(priority(learner, 0) for learner in group_s)
        shares = Counter[str]()
        stride = 1 if len(group_s) == len(paces) else 2  # half of the groups wait until all learners are measured
        for _ in self._unassigned[::stride]:
            shares[learner := queue[0][-1]] += 1
            heapq.heapreplace(queue, priority(learner, shares[learner]))
        share = shares[peer]
        longest_s = max(UNIT_S, UNIT_SENDS * max(pace.send_s for pace in paces.values()))
        return min(MAX_UNIT_GROUPS, math.ceil(share / max(1, math.ceil(share * group_s[peer] / longest_s))))

    def _delivery_s(self, peer: str, work_s: float, now: float) -> float:
        """Estimate how long it takes until the partial gradient of one more work unit of a learner is here."""
        pace = self._paces[peer]
        unfinished = [work for _, work in self._unfinished(peer)]
        sent_s = max((self._remaining_s(peer, work, now) for work in unfinished), default=0.0)
        if any(peer not in work.offered for work in unfinished):
            idle_s = sent_s - pace.send_s
        else:
            idle_s = abs(self._asked_at.get(peer, self._began + pace.join_s) - now)
        return max(idle_s + work_s, sent_s) + pace.send_s

    def _remaining_s(self, peer: str, work: Work, now: float) -> float:
        """Estimate how long it takes until a learner's partial gradient is here.

        A late upload will be late by as much again.
        """
        pace = self._paces[peer]
        if peer in work.offered:
            return abs(work.offered[peer] + pace.send_s - now)
        work_s = pace.token_s * work.num_tokens
        left_s = work.begun[peer] + work_s - now
        return max(left_s, 0.0, -DELAY_FACTOR * (left_s + GRACE * work_s)) + pace.send_s

    def _assign_backup(self, peer: str, now: float) -> GroupIds:
        """Assign the peer a copy of a straggling work unit: the latest of those that it could deliver sooner."""
        token_s = self._paces[peer].token_s
        late = dict[GroupIds, float]()
        for unit, work in self.units.items():
            if not (work.done_by or work.begun.keys() & {peer, self._leader, *self._waiting_for(now)}):
                wait_s = min(self._remaining_s(other, work, now) for other in work.begun)
                if wait_s > (self._delivery_s(peer, token_s * work.num_tokens, now) if token_s else UNIT_S):
                    late[unit] = wait_s
        if unit := max(late, key=late.__getitem__, default=()):
            self.units[unit].begun[peer] = now
        return unit


def _estimate(known: float, measured: float) -> float:
    """Return a time that rises at once and falls slowly: all wait for a learner that is later than planned."""
    return max(measured, _mean(known, measured))


def _mean(known: float, measured: float) -> float:
    return (known + measured) / 2 if known else measured
