"""Divide the work of one version among learners that are not equally fast. No I/O, no clock.

A learner gets a work unit of as many groups as let all partial gradients arrive at the same time, by how
long each took to join, compute and send before. When no group is left, an idle learner gets a copy of a late work unit; the
first partial gradient that arrives counts.

A member that needs longer to reach a version than the others need for its whole round would never get a work unit, and
never be measured. So now and then a round keeps a group for such members, and waits for their partial gradients.

A group is free or in one work unit, a work unit has at most one partial gradient that counts, and the round is over when
each work unit has one. The leader's own work units are never copied: it can't go on before they are done. No speed is taken
from a member's word.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field

from p2prl.records import Hash
from p2prl.trainer.parallel.messages import MAX_UNIT_GROUPS, GroupIds

MAX_HELD = 2  # work units of one learner that are not done: it computes one while it uploads the other's gradient
UNIT_S = 20.0  # of work in a work unit, at most, on fast connections
UNIT_SENDS = 12  # on slow ones, so many times as long as sending its gradient, which has a fixed size
LATE = 4  # a learner that computes for longer than expected is taken to need so many times its delay more
# This share of a unit's time is no delay: estimates are hopeful, and the round waits for a copy that the leader begins.
GRACE = 0.1
HOPE = 0.95  # shortens the times of a learner that was too slow for a round, so that it is tried again
SOON_S = 2.0  # after a round's start: shorter times are mostly chance, so all that deliver by then get equal shares
MISSED = 4  # rounds in a row without a partial gradient of a ready member, before one waits for it
WAIT_S = 10.0  # at most
WAIT_SHARE = 0.05  # of the time, for all such waits
MIN_S = 1e-3


@dataclass
class Pace:
    """Seconds that a learner needs for a token, to send a gradient, and from a round's start until it asks. 0: unknown."""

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
    """The round of one version after the other. Paces are kept."""

    def __init__(self, leader: str) -> None:
        self.units: dict[GroupIds, Work] = {}
        self._leader = leader
        self._began = 0.0
        self._sizes: Mapping[Hash, int] = {}
        self._free: list[Hash] = []
        self._paces: dict[str, Pace] = {}
        self._asked: dict[str, float] = {}  # when each learner was idle last, in this round
        self._expected: list[str] = []  # learners of the round before
        self._coming: set[str] = set()  # to the next round
        self._out: set[str] = set()  # of this round
        self._ready: set[str] = set()  # members that asked for work since the last round began, under any version
        self._missed = Counter[str]()  # rounds since the last partial gradient of each that counted
        self._awaited: set[str] = set()  # in this round
        self._may_wait_at = 0.0
        self._charged_from = 0.0  # when the waits before this round are paid for

    @property
    def is_over(self) -> bool:
        return not self._free and all(work.done_by for work in self.units.values())

    def speeds(self) -> dict[str, int]:
        """Return the tokens a second of the learners that were measured."""
        return {peer: math.ceil(1 / pace.token_s) for peer, pace in self._paces.items() if pace.token_s}

    def expect(self, peer: str, speed: int = 0) -> None:
        """Plan the next round with a learner, at the speed that the last leader measured; 0: none did."""
        self._paces.setdefault(peer, Pace(1 / speed if speed else 0.0))
        self._coming.add(peer)

    def wants_work(self, peer: str) -> None:
        """Note that a member's trainer is ready, though it may hold an older version."""
        self._ready.add(peer)

    def begin(self, sizes: Mapping[Hash, int], inherited: Mapping[GroupIds, str], now: float) -> None:
        """Open a round for groups with so many tokens. `inherited`: work units that learners have from an earlier leader."""
        sends = (self._paces[work.done_by].send_s for work in self.units.values() if work.done_by)
        fastest_s = min((each for each in sends if each > MIN_S), default=0.0)
        for peer in (self._coming | self._asked.keys()) - {peer for work in self.units.values() for peer in work.begun}:
            pace = self._paces[peer]
            pace.token_s *= HOPE
            pace.send_s = max(pace.send_s * HOPE**4, min(pace.send_s, fastest_s)) or fastest_s
        self._expected = sorted((self._coming | self._asked.keys()) - self._out)
        self._choose_awaited(now)
        self._asked = {}
        self._coming = set()
        self._out = set()
        self._sizes = sizes
        self._free = list(sizes)
        self.units = {}
        self._began = now
        for unit, peer in inherited.items():
            if {*unit} <= {*self._free}:
                self._paces.setdefault(peer, Pace())
                self._give(peer, unit, now).is_inherited = True

    def _choose_awaited(self, now: float) -> None:
        self._missed.update(sorted({*self._missed, *self._ready}))
        for work in self.units.values():
            self._missed.pop(work.done_by, None)
        is_due = any(self._missed[peer] > MISSED and self._may_wait_for(peer, now) for peer in self._ready)
        self._charged_from = max(self._may_wait_at, now)
        self._awaited = {peer for peer in self._ready if is_due and self._missed[peer]}
        self._ready = set()

    def _may_wait_for(self, peer: str, now: float) -> bool:
        """A member that was never measured may overdraw the budget by one wait: that for another must not keep it out."""
        is_measured = self._paces.get(peer, Pace()).token_s > 0
        return now >= self._may_wait_at - (0.0 if is_measured else WAIT_S / WAIT_SHARE)

    def _waiting_for(self, now: float) -> set[str]:
        return self._awaited - self._out if now < self._began + WAIT_S else set()

    def ask(self, peer: str, now: float) -> GroupIds:
        """Return a work unit for an idle learner, or ().

        It gets a work unit again until it offers the partial gradient: replies can be lost.
        """
        pace = self._paces.setdefault(peer, Pace())
        held = dict(self._held(peer))
        if peer not in self._asked:
            pace.join_s = _estimate(pace.join_s, now - self._began)
        self._asked[peer] = now
        if again := next((unit for unit, work in held.items() if peer not in work.offered), ()):
            return again
        if peer in self._out or len(held) >= MAX_HELD:
            return ()
        if not self._free:
            return self._copy(peer, now) if now > self._began + SOON_S else ()
        size = self._unit_size(peer, now)
        unserved = self._waiting_for(now) - {each for work in self.units.values() for each in work.begun}
        size = max(size, 1) if peer in unserved else max(0, min(size, len(self._free) - len(unserved)))
        if unit := tuple(self._free[:size]):
            self._give(peer, unit, now)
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
        self._out.add(peer)
        for unit, work in list(self._held(peer)):
            del work.begun[peer]
            if not work.begun:
                del self.units[unit]
                self._free += unit

    def _held(self, peer: str) -> Iterator[tuple[GroupIds, Work]]:
        return ((unit, work) for unit, work in self.units.items() if peer in work.begun and not work.done_by)

    def _give(self, peer: str, unit: GroupIds, now: float) -> Work:
        taken = {*unit}
        self._free = [group for group in self._free if group not in taken]
        work = self.units[unit] = Work(sum(self._sizes[group] for group in unit), {peer: now})
        return work

    def _unit_size(self, peer: str, now: float) -> int:
        """Deal out the free groups, each to the learner that would deliver it first, and return the peer's next ones."""
        if not self._paces[peer].token_s:
            return 1
        paces = {each: self._paces[each] for each in (*self._asked, *self._expected) if each not in self._out}
        tokens = sum(self._sizes[group] for group in self._free) / len(self._free)
        group_s = {each: pace.token_s * tokens for each, pace in paces.items() if pace.token_s}
        first_s = {each: self._first_s(each, took_s, now) for each, took_s in group_s.items()}

        def place(each: str, num: int) -> tuple[float, int, bool, str]:
            end_s = max(first_s[each] + num * group_s[each], self._began + SOON_S - now)
            return end_s, had[each] + num, each != peer, each

        had = Counter(each for unit, work in self.units.items() for each in work.begun for _ in unit)
        queue = sorted(place(each, 0) for each in group_s)
        shares = Counter[str]()
        for _ in self._free[:: 1 if len(group_s) == len(paces) else 2]:  # half of them wait until all are measured
            shares[each := queue[0][-1]] += 1
            heapq.heapreplace(queue, place(each, shares[each]))
        share = shares[peer]
        longest_s = max(UNIT_S, UNIT_SENDS * max(pace.send_s for pace in paces.values()))
        return min(MAX_UNIT_GROUPS, math.ceil(share / max(1, math.ceil(share * group_s[peer] / longest_s))))

    def _first_s(self, peer: str, work_s: float, now: float) -> float:
        """Estimate how long it takes until the partial gradient of one more work unit of a learner is here."""
        pace = self._paces[peer]
        held = [work for _, work in self._held(peer)]
        sent_s = max((self._remaining_s(peer, work, now) for work in held), default=0.0)
        if any(peer not in work.offered for work in held):
            idle_s = sent_s - pace.send_s
        else:
            idle_s = abs(self._asked.get(peer, self._began + pace.join_s) - now)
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
        return max(left_s, 0.0, -LATE * (left_s + GRACE * work_s)) + pace.send_s

    def _copy(self, peer: str, now: float) -> GroupIds:
        """Give the work unit that would be done last of those that the peer can deliver sooner."""
        token_s = self._paces[peer].token_s
        late = dict[GroupIds, float]()
        for unit, work in self.units.items():
            if not (work.done_by or work.begun.keys() & {peer, self._leader, *self._waiting_for(now)}):
                wait_s = min(self._remaining_s(other, work, now) for other in work.begun)
                if wait_s > (self._first_s(peer, token_s * work.num_tokens, now) if token_s else UNIT_S):
                    late[unit] = wait_s
        if unit := max(late, key=late.__getitem__, default=()):
            self.units[unit].begun[peer] = now
        return unit


def _estimate(known: float, measured: float) -> float:
    """Return a time that rises at once and falls slowly: all wait for a learner that is later than planned."""
    return max(measured, _mean(known, measured))


def _mean(known: float, measured: float) -> float:
    return (known + measured) / 2 if known else measured
