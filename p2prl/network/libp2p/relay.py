"""Circuit relays (libp2p's circuit v2), by which two nodes behind NAT reach each other.

p2pd, the libp2p daemon, has both sides of the protocol, and two bugs that this module works around.

* It starts two relay services: one with the limits that we give it, and one with go-libp2p's defaults of 128 KiB and 2
  minutes a connection. The one that registers last answers. On a node that is declared public that is a race, so
  `own_limit` asks, and the session starts p2pd again where the wrong one won.
* It takes three minutes to use a relay, and never looks at its limit. So `Relays` makes the reservations itself, at the peers
  that this node has dialled, and calls a peer that it can't reach through these same peers.

The node that began the swarm relays any amount unless it starts with `--join`, and so does one with a public address or
with `swarm.address`. Others keep the small limit until a member with a public address has confirmed that they can be
reached.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
import logging
import math
from collections.abc import Callable, Collection, Mapping, Set

from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.utils import ControlFailure, P2PDaemonError, P2PHandlerError

from p2prl.network import addresses
from p2prl.network.libp2p import protobuf

HOP = "/libp2p/circuit/relay/0.2.0/hop"
FLAGS = (  # of p2pd's relay service. By default a NATed leader could have 16 callers, and each would cost the relay 32 MB
    "-relayMaxCircuits=256",
    "-relayMaxReservations=512",
    f"-relayBufferSize={256 * 2**10}",
    f"-relayDataLimit={2**60}",  # by default it would cut each connection after 4 GiB or 30 minutes
    "-relayTimeLimit=8760h",
)
ENOUGH_BYTES = 2**30  # the least data limit at which a relayed connection can carry weights
NUM_RELAYS = 3
MAX_TRIED = 8  # peers that are asked for a reservation, or for a circuit
ASK_S = 5.0
DIAL_S = 10.0
RENEW_S = 300.0  # a reservation lasts an hour, but ends with its connection or with the relay's restart
REDIAL_S = 10.0  # between two attempts to reach one peer
MAX_DIALS = 16  # at a time
MAX_MESSAGE_BYTES = 4096
_ERRORS = (ControlFailure, P2PDaemonError, P2PHandlerError, OSError, EOFError, ValueError)
_RESERVE = b"\x02\x08\x00"  # the length of a HopMessage, and its field 1: the type RESERVE
_LIMIT = 4  # this and the next three are numbers in circuit.proto
_STATUS = 5
_LIMIT_DATA = 2
_OK = 100
_log = logging.getLogger(__name__)


async def reserve(p2p: P2P, relay: PeerID) -> float:
    """Ask a connected peer to relay connections to `p2p`. Return the bytes that one may carry; 0 where it does not relay."""
    try:
        async with asyncio.timeout(ASK_S):
            _, reader, writer = await p2p._client.stream_open(relay, (HOP,))
            with contextlib.closing(writer):
                writer.write(_RESERVE)
                return limit_in(await protobuf.read_message(reader, MAX_MESSAGE_BYTES))
    except _ERRORS as error:
        _log.debug("no reservation at %s: %r", relay, error)
        return 0


def limit_in(reply: bytes) -> float:
    """Read the reply to a reservation. Raises ValueError."""
    fields = protobuf.fields(reply)
    if fields.get(_STATUS) != _OK:
        return 0
    limit = fields.get(_LIMIT, b"")
    num_bytes = protobuf.fields(limit).get(_LIMIT_DATA, 0) if isinstance(limit, bytes) else 0
    return num_bytes if isinstance(num_bytes, int) and num_bytes else math.inf


async def own_limit(p2p: P2P, probe: P2P) -> float:
    """Return the limit of our own relay, as a second p2pd on this machine is told it; 0 where that fails."""
    try:
        async with asyncio.timeout(ASK_S):
            routes = [addresses.route_of(str(maddr)) for maddr in await probe.get_visible_maddrs()]
            await p2p._client.connect(probe.peer_id, routes)
    except _ERRORS as error:
        _log.debug("can't ask our own relay for its limit: %r", error)
        return 0
    assert p2p.peer_id is not None, "it has started"
    return await reserve(probe, p2p.peer_id)


class Relays:
    """This node's reservations, and its calls through relays. `dialled` has the direct addresses that answered, by peer."""

    def __init__(self, p2p: Callable[[], P2P | None], dialled: Callable[[], Mapping[str, str]]) -> None:
        self._p2p = p2p
        self._dialled = dialled
        self._limits: dict[str, float] = {}  # of the peers that were asked
        self._asked_at: dict[str, float] = {}
        self._dials: dict[str, asyncio.Task[None]] = {}

    def addresses(self, me: str) -> tuple[str, ...]:
        """Return the addresses at which relays lead to this node, those that can carry weights first."""
        dialled = self._dialled()
        relays = sorted((peer for peer, limit in self._limits.items() if limit and peer in dialled), key=self._is_small)
        return tuple(f"{dialled[relay]}/p2p-circuit/p2p/{me}" for relay in relays[:NUM_RELAYS])

    def public_addresses(self, me: str) -> tuple[str, ...]:
        """Return those of `addresses` whose relay is on the internet and can carry weights."""
        dialled = self._dialled()
        large = (dialled[peer] for peer in self._limits if peer in dialled and not self._is_small(peer))
        return tuple(f"{relay}/p2p-circuit/p2p/{me}" for relay in large if addresses.is_public(relay))[:NUM_RELAYS]

    async def renew(self, connected: Set[str], redialled: Collection[str] = ()) -> None:
        """Keep reservations at NUM_RELAYS of the connected peers that can carry weights. Ask `redialled` again now."""
        now = asyncio.get_running_loop().time()
        candidates = [peer for peer in self._dialled() if peer in connected]
        self._limits = {peer: limit for peer, limit in self._limits.items() if peer in candidates}
        self._asked_at = {
            peer: at for peer, at in self._asked_at.items() if peer in self._limits and peer not in redialled
        }
        good = [peer for peer in self._limits if not self._is_small(peer)]
        wanted = good if len(good) >= NUM_RELAYS else [*good, *(peer for peer in candidates if peer not in good)]
        due = [peer for peer in wanted[:MAX_TRIED] if now - self._asked_at.get(peer, -math.inf) >= RENEW_S]
        if due and (p2p := self._p2p()) is not None:
            limits = await asyncio.gather(*(reserve(p2p, PeerID.from_base58(peer)) for peer in due))
            self._limits |= zip(due, limits, strict=True)
            self._asked_at |= dict.fromkeys(due, now)

    def reach(self, peer: str) -> None:
        """Begin to connect through relays to a peer that did not answer. p2pd does nothing where it has a connection."""
        if peer not in self._dials and peer not in self._dialled() and len(self._dials) < MAX_DIALS:
            self._dials[peer] = asyncio.create_task(self._dial(peer), name=f"reach {peer} through relays")
            self._dials[peer].add_done_callback(lambda _: self._dials.pop(peer, None))

    async def stop(self) -> None:
        """Forget all: reservations end with p2pd."""
        self._limits = {}
        dials = list(self._dials.values())
        for task in dials:
            task.cancel()
        await asyncio.gather(*dials, return_exceptions=True)

    def _is_small(self, relay: str) -> bool:
        return self._limits[relay] < ENOUGH_BYTES

    async def _dial(self, peer: str) -> None:
        dialled = self._dialled()
        relays = [relay for relay in self._limits if not self._is_small(relay)] or dialled
        routes = [
            addresses.route_of(f"{dialled[relay]}/p2p-circuit/p2p/{peer}") for relay in relays if relay in dialled
        ]
        if not routes or (p2p := self._p2p()) is None:
            return
        try:
            await asyncio.wait_for(p2p._client.connect(PeerID.from_base58(peer), routes[:MAX_TRIED]), DIAL_S)
        except _ERRORS as error:
            _log.debug("no relay leads to %s: %r", peer, error)
            await asyncio.sleep(REDIAL_S)
