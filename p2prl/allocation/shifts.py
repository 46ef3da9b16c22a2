"""The leader of a public swarm decides which volunteers generate, and which may rest. No I/O, no clock.

A hundred workers with a fraction of a group each would all download every version, and the leader would audit ten groups of
each. So only as many are on duty as the learner can use. Every volunteer asks now and then, and the leader changes the
answers once in a round, which lasts for about a step:

* While most workers are busy, and groups are short or the quota holds nobody back, it calls proven volunteers, and no
  more until their engines have started. If there are too few, it calls one new key, as long as the new keys' share of the
  next batch has room.
* Otherwise it releases some of those that are mostly idle, and no more until the others can have taken over their work.
* Members of the committee generate only while groups are short, since that delays their gradients.
* Whatever the need, it calls the next volunteer every few rounds, so that everybody gets a turn.

Volunteers are called by turns of their networks, so many keys in one network get no more calls than one. A node that does
not ask, or ignores the answer, works within the quota of `quota.py`. Its groups hold up no call of a new key.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from p2prl.runtime.bounded import BoundedDict
from p2prl.trust.store import NEW_GROUPS

MAX_VOLUNTEERS = 4096
MAX_IN_NETWORK = 64  # The queue has room for this many new keys of one network.
MIN_ON_DUTY = 4  # This many proven workers are never released, since a call takes a minute or two.
NUM_FIRST_NEW = 6  # Up to this many new keys are no crowd, and may all begin.
CHANGE = 1 / 4  # One round calls this share of the workers on duty, or releases this share of the idle ones.
ROTATION_ROUNDS = 30
PATIENT_ROUNDS = (
    6  # After a shortage of this many rounds, volunteers are called even if the workers say that they are idle.
)
START_S = 300.0  # A called volunteer that is still starting after this time holds up no further call.
# Workers judge over this time whether they are idle. Quicker releases would send a whole crowd home while a queue drains.
RELEASE_S = 300.0
PROBATION_S = 600.0  # A called key needs about this long to start and to deliver the groups that prove it.


class Volunteer(NamedTuple):
    """What the leader knows of a volunteer that asks."""

    network: str
    is_new: bool  # It needs more checked groups, or has failed an audit.
    has_progress: bool  # It is new, and a group of it has passed.
    is_on_duty: bool  # It says that it generates. Only a leader that has not met it yet goes by that.
    is_idle: bool  # It says that it has lately had nothing to do for most of the time.
    is_member: bool  # It computes gradients, which delays its rollouts, so others generate first.
    is_starting: bool = False  # It says that it has not been busy yet.


class Need(NamedTuple):
    """What the leader's learner lacks."""

    is_short: bool  # More rollouts would make the run faster.
    is_stretched: (
        bool  # The quota is so high that it limits no worker, so groups come in bursts and span many versions.
    )
    new_slots: float  # A batch has this many slots for new keys.
    waiting: Mapping[str, int]  # This counts the waiting groups of each new key.
    is_new: Callable[[str], bool] = lambda peer: True  # A key may have been proven since it last asked.
    is_starting: bool = False  # Its shortage may only be the wait for the engines of the workers on duty.


@dataclass
class _Entry:
    volunteer: Volunteer
    is_on_duty: bool
    expires_at: float
    since_round: int
    told_at: float
    is_told: bool = True  # It has asked since its call.
    floods: bool = False  # This new key sends more than it may. It is not called, and takes no other key's turn.


class Shifts:
    def __init__(self) -> None:
        self._entries: dict[str, _Entry] = {}  # Those that have waited longest come first.
        self._served = BoundedDict[str, int](MAX_VOLUNTEERS)  # This has the round after each network's last call.
        self._round = 0
        self._round_at = 0.0
        self._round_s = 0.0
        self._rotated_round = 0
        self._released_at = -math.inf
        self._num_short = 0  # Groups have been short in this many rounds in a row.

    @property
    def num_known(self) -> int:
        return len(self._entries)

    def is_on_duty(self, peer: str) -> bool:
        return peer in self._entries and self._entries[peer].is_on_duty

    def on_duty(self) -> list[str]:
        return self._find(lambda entry: entry.is_on_duty)

    def resting(self) -> list[Volunteer]:
        return [self._entries[peer].volunteer for peer in self._find(lambda entry: not entry.is_on_duty)]

    def ask(self, peer: str, volunteer: Volunteer, expires_at: float) -> bool | None:
        """Return whether a volunteer should generate. It is forgotten unless it asks again before `expires_at`.

        None means that the queue has no room for it. It then works within the quota, so that no flood can shut it out.
        """
        if entry := self._entries.get(peer):
            entry.volunteer = volunteer
            entry.expires_at = expires_at
            entry.since_round = entry.since_round if entry.is_told else self._round
            entry.told_at = entry.told_at if entry.is_told else self._round_at
            entry.is_told = True
            return entry.is_on_duty
        new = [entry for entry in self._entries.values() if entry.volunteer.is_new]
        is_crowded = sum(entry.volunteer.network == volunteer.network for entry in new) >= MAX_IN_NETWORK
        if len(self._entries) >= MAX_VOLUNTEERS or (volunteer.is_new and is_crowded):
            return None
        has_room = volunteer.is_new and sum(not entry.floods for entry in new) < NUM_FIRST_NEW
        is_on_duty = volunteer.is_on_duty and (has_room or volunteer.has_progress or not volunteer.is_new)
        self._entries[peer] = _Entry(volunteer, is_on_duty, expires_at, self._round, self._round_at)
        if is_on_duty:
            self._served[volunteer.network] = self._round + 1
        return is_on_duty

    def next_round(self, need: Need, now: float) -> None:
        self._round += 1
        self._round_s = min(now - self._round_at, PROBATION_S)
        self._round_at = now
        self._num_short = self._num_short + 1 if need.is_short else 0
        self._entries = {peer: entry for peer, entry in self._entries.items() if now < entry.expires_at}
        for peer, entry in self._entries.items():
            entry.volunteer = entry.volunteer._replace(is_new=entry.volunteer.is_new and need.is_new(peer))
            entry.floods = need.waiting.get(peer, 0) > (NEW_GROUPS if entry.is_on_duty else 1)
        lacks_workers = self._staff_with_proven(need)
        new = self._find(lambda entry: entry.volunteer.is_new)
        called = [peer for peer in new if self._entries[peer].is_on_duty]
        if len(new) <= NUM_FIRST_NEW or (lacks_workers and self._has_room(called, need)):
            self._call(lambda each: each.is_new)
        if self._round - self._rotated_round >= ROTATION_ROUNDS and self._call(lambda each: not each.is_member):
            self._rotated_round = self._round

    def _staff_with_proven(self, need: Need) -> bool:
        """Call or release proven volunteers, and return whether the swarm needs further ones."""
        working = self._find(lambda entry: entry.is_on_duty and not entry.volunteer.is_new)
        members = [peer for peer in working if self._entries[peer].volunteer.is_member]
        idle = [peer for peer in working if self._entries[peer].volunteer.is_idle and peer not in members]
        is_busy = 2 * len(idle) <= len(working) or self._num_short > PATIENT_ROUNDS  # Workers can lie about that.
        wants_more = (need.is_short or need.is_stretched) and is_busy
        may_grow = wants_more and not need.is_starting
        num_started = sum(not self._is_starting(self._entries[peer]) for peer in working)
        num_wanted = max(MIN_ON_DUTY, num_started + math.ceil(CHANGE * num_started) * may_grow) - len(working)
        num_missing = sum(
            not self._call(lambda each: not each.is_new and not each.is_member) for _ in range(num_wanted)
        )
        if num_missing and (need.is_short or len(working) < MIN_ON_DUTY):
            self._call(lambda each: not each.is_new)
        elif not need.is_short:
            is_few = len(working) <= 2 * MIN_ON_DUTY  # So few are soon called back.
            is_settled = is_few or self._round_at - self._released_at >= RELEASE_S
            self._release(members or (idle if is_settled and not wants_more else []), len(working) - MIN_ON_DUTY)
        return bool(num_missing or members)

    def _has_room(self, new: list[str], need: Need) -> bool:
        """Whether a further new key's groups would soon be used. Those of keys that were called lately are on their way."""
        num_awaited = NEW_GROUPS * self._round_s / PROBATION_S  # A key on probation delivers so many in a round.
        recent = [peer for peer in new if self._is_awaited(self._entries[peer])]
        return sum(max(need.waiting.get(peer, 0), num_awaited * (peer in recent)) for peer in new) < need.new_slots

    def _is_starting(self, entry: _Entry) -> bool:
        return not entry.is_told or (entry.volunteer.is_starting and self._round_at - entry.told_at < START_S)

    def _is_awaited(self, entry: _Entry) -> bool:
        patience_s = PROBATION_S if entry.volunteer.has_progress else START_S
        return not entry.is_told or self._round_at - entry.told_at < patience_s

    def _call(self, is_suited: Callable[[Volunteer], bool]) -> bool:
        """Call one resting volunteer, from the network whose last call is longest ago. Return whether there was one."""
        resting = self._find(lambda entry: not entry.is_on_duty and is_suited(entry.volunteer))
        if not resting:
            return False
        peer = min(resting, key=self._waits_since)
        self._served[self._entries[peer].volunteer.network] = self._round + 1
        self._move(peer, is_on_duty=True)
        return True

    def _waits_since(self, peer: str) -> int:
        entry = self._entries[peer]
        return max(entry.since_round, self._served.get(entry.volunteer.network, 0))

    def _release(self, spare: list[str], max_released: int) -> None:
        for peer in spare[: max(0, min(math.ceil(CHANGE * len(spare)), max_released))]:
            self._move(peer, is_on_duty=False)
            self._released_at = self._round_at

    def _move(self, peer: str, *, is_on_duty: bool) -> None:
        entry = self._entries[peer] = self._entries.pop(peer)
        entry.is_on_duty = is_on_duty
        entry.is_told = not is_on_duty
        entry.since_round = self._round

    def _find(self, holds: Callable[[_Entry], bool]) -> list[str]:
        return [peer for peer, entry in self._entries.items() if holds(entry) and not entry.floods]
