"""The interface to the network, with two implementations.

`libp2p/` runs hivemind's p2pd (the libp2p daemon) and its DHT, the "directory".
`tests/sim/memory_transport.py` joins nodes of one process under virtual time.
Both keep these rules:

- `peer` in a handler is the caller that the connection proves, never the one that a record claims.
- Every call and every stream item has a timeout, and sizes are checked before anything is decoded.
- A stream ends with a mark, so that a broken stream is not taken for a complete one.
- Every failure is a `PeerError`: Unreachable, Truncated, TooLarge, BadRecord, or the error that the handler raised.
- Handlers survive a restart of p2pd, and their exceptions don't end the transport.
"""

import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Sequence
from typing import Protocol

import msgspec

from p2prl.network.meeting import Meeting, MeetingState

MAX_CALL_BYTES = 64 * 2**10  # of a request or a reply; more goes by stream
MAX_ITEM_BYTES = 2**20  # of one stream item
MAX_TOPIC_BYTES = 2**10  # of a gossiped message
ALL_HOSTS = "auto"  # as the host to listen on: all addresses of IPv4 and IPv6
BY_IPFS = "the IPFS network"  # as the address in a `JoinReport`
# What a peer that `browse` found may be asked. Weights and rollouts are not among it.
QUESTIONS = frozenset({"p2prl/listing", "p2prl/recipe", "p2prl/news", "p2prl/lineage"})

# The kind of traffic by the last part of a topic or method; everything else is "control".
KIND_OF = {
    "announce": "announce",
    "lease": "announce",
    "news": "announce",
    "group": "group",
    "manifests": "manifests",
    "weights": "weights",
}

CallHandler = Callable[[str, bytes], Awaitable[bytes]]
StreamHandler = Callable[[str, bytes], AsyncIterator[bytes]]  # an async generator function
TopicHandler = Callable[[str, bytes], None]
StateHandler = Callable[[bool], None]


class JoinReport(msgspec.Struct, frozen=True):
    """The result of dialling one address: the `peer` that answered, or an `error` in a sentence."""

    address: str
    peer: str = ""
    error: str = ""


class Traffic(msgspec.Struct, frozen=True):
    """Bytes since the start by the last part of the topic or method, e.g. {"lease": 1200}."""

    sent: dict[str, int]
    received: dict[str, int]

    @property
    def total(self) -> int:
        return sum(self.sent.values()) + sum(self.received.values())

    def by_kind(self) -> Traffic:
        """The same bytes summed up by the kinds of `KIND_OF`."""
        return Traffic(_by_kind(self.sent), _by_kind(self.received))


class Transport(Protocol):
    """Start it, register handlers (before or after), join, talk, stop."""

    @property
    def peer_id(self) -> str: ...

    async def start(self) -> None:
        """Listen. Raises PreflightFailed when the port is taken or the identity unusable."""
        ...

    async def stop(self) -> None:
        """Leave the network within seconds, whatever its state. May be called again."""
        ...

    def addresses(self) -> Sequence[str]:
        """Return the multiaddrs that this node announces, each ending in /p2p/PEER_ID."""
        ...

    async def join(self, addresses: Sequence[str]) -> list[JoinReport]:
        """Dial each address and enter its routing tables. Dead addresses are reported, not raised."""
        ...

    async def dial(self, address: str) -> JoinReport:
        """Connect to one address, without entering its routing tables: for a question to another swarm."""
        ...

    async def use_meeting(self, meeting: Meeting | None) -> None:
        """Use the IPFS network from now on, or from the start; None: don't. The caller has the owner's consent."""
        ...

    def meeting_state(self) -> MeetingState: ...

    async def meet(self) -> list[JoinReport]:
        """Join members that are announced on the IPFS network. Returns no report if that is not in use."""
        ...

    async def browse(self, secret: bytes, limit: int) -> list[str]:
        """Return peers that announce a secret on the IPFS network, to ask QUESTIONS of. Raises Unreachable."""
        ...

    def confirm(self, address: str) -> None:
        """Announce an address at which a peer has reached this node, in place of the last such one; "": none."""
        ...

    async def peers(self) -> frozenset[str]:
        """Return the connected peers."""
        ...

    def network(self, peer: str) -> str:
        """Return the network of a connected peer, see `addresses.network_of`; "" for one that `peers` has not returned."""
        ...

    def host(self, peer: str) -> str:
        """Return the IP address that a connected peer has for us; "" behind a relay, or before `peers` returned it."""
        ...

    def is_relayed(self, peer: str) -> bool:
        """Whether the last call of `peers` found the peer connected through a relay only."""
        ...

    def on_state(self, handler: StateHandler) -> None:
        """Call `handler(False)` when the network process died and `handler(True)` when it is back."""
        ...

    async def publish(self, topic: str, data: bytes) -> None:
        """Gossip at most MAX_TOPIC_BYTES to every subscriber. Delivery is best effort."""
        ...

    def subscribe(self, topic: str, handler: TopicHandler) -> None:
        """Call `handler(publisher, data)` once for each message of another peer. A topic has one handler."""
        ...

    def serve(self, method: str, handler: CallHandler) -> None: ...

    async def call(self, peer: str, method: str, body: bytes, *, timeout_s: float = 5.0) -> bytes: ...

    def serve_stream(self, method: str, handler: StreamHandler) -> None:
        """Answer `method` with a stream of items, each at most MAX_ITEM_BYTES and none empty."""
        ...

    def stream(
        self, peer: str, method: str, body: bytes, *, item_timeout_s: float = 10.0, max_bytes: int
    ) -> AsyncGenerator[bytes]:
        """Yield items until the end mark. Raises Truncated without one, TooLarge beyond `max_bytes` in total."""
        ...

    async def put(self, key: str, value: bytes, *, ttl_s: float) -> bool:
        """Store our record under `key` in the directory, in place of our last one. False when no peer took it."""
        ...

    async def get(self, key: str) -> dict[str, bytes]:
        """Return the newest live record of each peer under `key`; {} also when no peer answers."""
        ...


async def join_or_meet(transport: Transport, addresses: Sequence[str]) -> list[JoinReport]:
    """Join at the addresses, and through the IPFS network if nobody answers there."""
    reports = await transport.join(addresses)
    return reports if any(report.peer for report in reports) else [*reports, *await transport.meet()]


def closing(items: AsyncIterator[bytes]) -> contextlib.aclosing[AsyncGenerator[bytes]]:
    """`contextlib.aclosing` for async generators that are typed as iterators, as stream handlers are."""
    return contextlib.aclosing(items)  # pyright: ignore[reportArgumentType, reportReturnType]


def _by_kind(counts: dict[str, int]) -> dict[str, int]:
    totals: dict[str, int] = {}
    for name, num_bytes in counts.items():
        kind = KIND_OF.get(name, "control")
        totals[kind] = totals.get(kind, 0) + num_bytes
    return totals
