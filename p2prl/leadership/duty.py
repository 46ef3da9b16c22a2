"""The call by which a volunteer of a public swarm asks the leader whether it is needed, and the leader's side of it.

`allocation/shifts.py` decides, and `node/resting.py` is the volunteer's side.
"""

import random
from collections.abc import Callable
from typing import Annotated

from msgspec import Meta

from p2prl.allocation.shifts import Need, Shifts, Volunteer
from p2prl.core.context import NodeContext
from p2prl.errors import Unreachable
from p2prl.leadership.store import Leadership
from p2prl.network.addresses import LAN
from p2prl.peers.neighbours import NUM_NEIGHBOURS
from p2prl.peers.store import Peers
from p2prl.records import Count, PeerId, Wire
from p2prl.runtime import codec
from p2prl.versions.store import Versions

METHOD = "duty"
ASK_S = 20.0  # between two calls of one volunteer, and the shortest round
MAX_ASK_S = 600.0
RESTING_CALLS_PER_S = 10.0  # In a large swarm, resting nodes ask less often, so that together they keep to this rate.
NUM_MISSED = 3  # A volunteer that has missed this many calls has left.


class DutyRequest(Wire, frozen=True):
    is_on_duty: bool
    is_idle: bool  # It has lately had nothing to generate for most of the time.
    can_generate: bool = True  # Otherwise it asks only for a place in the committee.
    is_starting: bool = False  # It has not been busy yet, since its call or its start.


class Duty(Wire, frozen=True):
    generates: bool | None  # None leaves it to the quota.
    is_member: bool = False  # The caller has a place in the committee. Leases don't name helpers, to stay small.
    ask_in_s: Annotated[float, Meta(ge=0, le=MAX_ASK_S)] = ASK_S
    # These nodes follow the versions too. Most of a node's other neighbours may be resting.
    neighbours: Annotated[tuple[PeerId, ...], Meta(max_length=NUM_NEIGHBOURS)] = ()
    helpers: Count = 0  # This is the number of the leader's list. Few workers ping a learner, so it would not spread.
    step: Count = 0  # This is the leader's newest version. A resting node hears of none.


class DutyServer:
    """`need` tells what the learner lacks."""

    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        shifts: Shifts,
        need: Callable[[], Need],
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._shifts = shifts
        self._need = need
        self._random = random.Random(context.me)
        self._round_at = context.now()
        context.transport.serve(METHOD, self._on_request)

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        context = self._context
        request = codec.decode(body, DutyRequest)
        if not self._leadership.leads:
            raise Unreachable("this node does not lead")
        self._peers.heard(peer)
        if self._versions.is_finished:  # Everybody gets the last version.
            return codec.encode(Duty(generates=None, ask_in_s=MAX_ASK_S))
        self._begin_round_when_due()
        standing = context.trust.standing(peer)
        network = context.transport.network(peer)
        volunteer = Volunteer(
            network=peer if network == LAN else network,
            is_new=standing.is_restricted,
            has_progress=standing.progress > 0,
            is_on_duty=request.is_on_duty,
            is_idle=request.is_idle,
            is_member=self._leadership.is_in_committee(peer),
            is_starting=request.is_starting,
        )
        resting_s = min(max(ASK_S, self._shifts.num_known / RESTING_CALLS_PER_S), MAX_ASK_S)
        generates = request.can_generate and self._shifts.ask(peer, volunteer, context.now() + NUM_MISSED * resting_s)
        if generates is None:
            return codec.encode(Duty(generates=None, is_member=volunteer.is_member, ask_in_s=MAX_ASK_S))
        is_awake = generates or volunteer.is_member
        duty = Duty(
            generates=generates,
            is_member=volunteer.is_member,
            ask_in_s=ASK_S if is_awake else resting_s,
            neighbours=self._neighbours_of(peer) if is_awake else (),
            helpers=context.helpers.number,
            step=self._versions.head.step,
        )
        return codec.encode(duty)

    def _begin_round_when_due(self) -> None:
        now = self._context.now()
        head = self._versions.manifest(self._versions.head_id)
        step_s = head.metrics.get("wall_s", 0.0) if head else 0.0
        if now - self._round_at >= max(ASK_S, min(step_s, MAX_ASK_S)):
            self._round_at = now
            self._shifts.next_round(self._need(), now)

    def _neighbours_of(self, peer: str) -> tuple[str, ...]:
        """Return some other nodes that are awake. New keys are left out, since they could be any number."""
        awake = {*self._shifts.on_duty(), *self._leadership.appointed} - {peer}
        proven = [each for each in sorted(awake) if not self._context.trust.standing(each).is_restricted]
        return tuple(self._random.sample(proven, min(NUM_NEIGHBOURS, len(proven))))
