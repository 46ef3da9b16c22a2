"""One run of the p2pd that talks to the IPFS network.

Addresses stay bytes wherever they can, since IPFS nodes use transports that no parser here knows.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass

from hivemind.p2p import P2P, PeerID
from hivemind.p2p.p2p_daemon_bindings.datastructures import StreamInfo
from hivemind.p2p.p2p_daemon_bindings.utils import read_pbmsg_safe
from hivemind.proto import p2pd_pb2

from p2prl.network import addresses
from p2prl.network.libp2p import protobuf
from p2prl.network.libp2p.session import (
    LAUNCH_TIMEOUT_S,
    NETWORK_ERRORS,
    daemon_class,
    end_daemon,
    peer_bytes,
    send_request,
)
from p2prl.runtime.bounded import BoundedDict

IDENTIFY = "/ipfs/id/1.0.0"
CONNECT_S = 10.0
ASK_S = 5.0
FIND_S = 15
ANNOUNCE_S = 90
MAX_IDENTIFY_BYTES = 8192
MAX_PROTECTED = 4096
MAX_ROUTES = 32  # of one peer
# Home routers cope badly with many connections. The last flag leaves libp2p's default relay on, with its small limits.
FLAGS = ("-connLo=128", "-connHi=192", "-connGrace=20s", "-relayService=0")
ERRORS = (*NETWORK_ERRORS, ValueError)
_OBSERVED_ADDRESS = 4  # a field's number in identify.proto


@dataclass(frozen=True)
class Stream:
    """`route` is the other end of its connection; "" if that passes through a relay."""

    peer: str
    route: str
    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter


class IpfsDaemon:
    """Its methods raise one of ERRORS, unless they say what a failure returns."""

    def __init__(self, p2p: P2P) -> None:
        self._p2p = p2p
        self.peer_id = str(p2p.peer_id)
        self._protected = BoundedDict[str, None](MAX_PROTECTED)

    @classmethod
    async def launch(cls, hosts: Sequence[str]) -> IpfsDaemon:
        """Start p2pd on free ports of `hosts`. It contacts nobody yet."""
        started: list[P2P] = []
        listen = [f"{addresses.host_part(host)}/{end}" for host in hosts for end in ("tcp/0", "udp/0/quic-v1")]
        try:
            p2p = await daemon_class({}, FLAGS, started, has_dns=False).create(
                host_maddrs=listen,
                dht_mode="client",
                force_reachability="private",  # so that it takes relays and punches holes without first testing its port
                nat_port_map=False,
                auto_nat=True,  # p2pd's switch for hole punching too
                use_relay=True,
                use_auto_relay=True,
                startup_timeout=LAUNCH_TIMEOUT_S,
            )
        except BaseException:  # a cancellation too: no process may stay
            for p2p in started:
                await asyncio.shield(end_daemon(p2p))
            raise
        return cls(p2p)

    async def died(self) -> None:
        await self._p2p._child.wait()

    async def close(self) -> None:
        await end_daemon(self._p2p)

    async def serve(self, protocol: str, handler: Callable[[Stream], None]) -> None:
        """Hand each incoming stream to `handler`, which must close it."""

        async def accept(info: StreamInfo, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            handler(Stream(str(info.peer_id), _direct(info.addr.to_bytes()), reader, writer))

        await self._p2p.add_binary_stream_handler(protocol, accept)

    async def open(self, peer: str, protocol: str) -> Stream:
        opening = p2pd_pb2.StreamOpenRequest(peer=peer_bytes(peer).to_bytes(), proto=[protocol])
        async with asyncio.timeout(ASK_S):
            response, reader, writer = await send_request(self._p2p, p2pd_pb2.Request.STREAM_OPEN, streamOpen=opening)
        return Stream(peer, _direct(response.streamInfo.addr), reader, writer)

    async def connect(self, peer: str, routes: Sequence[bytes]) -> bool:
        """Return whether the peer is connected now."""
        request = p2pd_pb2.ConnectRequest(peer=peer_bytes(peer).to_bytes(), addrs=routes, timeout=int(CONNECT_S))
        try:
            await self._ask(p2pd_pb2.Request.CONNECT, CONNECT_S, connect=request)
        except ERRORS:
            return False
        return True

    async def disconnect(self, peer: str) -> None:
        request = p2pd_pb2.DisconnectRequest(peer=peer_bytes(peer).to_bytes())
        await self._ask(p2pd_pb2.Request.DISCONNECT, ASK_S, disconnect=request)

    async def protect(self, peer: str) -> None:
        """Make p2pd close other connections first when it has too many."""
        self._protected[peer] = None
        request = p2pd_pb2.ConnManagerRequest(
            type=p2pd_pb2.ConnManagerRequest.TAG_PEER, peer=peer_bytes(peer).to_bytes(), tag="tunnel", weight=1000
        )
        await self._ask(p2pd_pb2.Request.CONNMANAGER, ASK_S, connManager=request)

    async def direct_peers(self) -> list[str]:
        """Return the peers that are connected without a relay."""
        connections = (await self._ask(p2pd_pb2.Request.LIST_PEERS, ASK_S)).peers
        return list(dict.fromkeys(str(PeerID(each.id)) for each in connections if any(map(_direct, each.addrs))))

    async def spare_peers(self) -> list[str]:
        """Return the direct peers that are neither protected nor relays of this daemon."""
        routes = b"".join(await self.relay_routes())
        peers = await self.direct_peers()
        return [peer for peer in peers if peer not in self._protected and peer_bytes(peer).to_bytes() not in routes]

    async def servers(self) -> list[str]:
        """Return the addresses of the direct peers that are not protected, as members are."""
        connections = (await self._ask(p2pd_pb2.Request.LIST_PEERS, ASK_S)).peers
        routes = ((str(PeerID(each.id)), _direct(route)) for each in connections for route in each.addrs)
        return [f"{route}/p2p/{peer}" for peer, route in routes if route and peer not in self._protected]

    async def is_direct(self, peer: str) -> bool:
        wanted = peer_bytes(peer).to_bytes()
        connections = (await self._ask(p2pd_pb2.Request.LIST_PEERS, ASK_S)).peers
        return any(_direct(route) for each in connections if each.id == wanted for route in each.addrs)

    async def relay_routes(self) -> frozenset[bytes]:
        """Return the addresses at which relays lead to this daemon."""
        routes = (await self._ask(p2pd_pb2.Request.IDENTIFY, ASK_S)).identify.addrs
        return frozenset(filter(addresses.ends_in_relay, routes))

    async def observed_by(self, peer: str) -> str:
        """Return the address at which a connected peer sees this daemon; "" if it does not answer."""
        try:
            stream = await self.open(peer, IDENTIFY)
            with contextlib.closing(stream.writer):
                async with asyncio.timeout(ASK_S):
                    message = await protobuf.read_message(stream.reader, MAX_IDENTIFY_BYTES)
            observed = protobuf.fields(message).get(_OBSERVED_ADDRESS)
        except ERRORS:
            return ""
        return _direct(observed) if isinstance(observed, bytes) else ""

    async def announce(self, name: bytes) -> bool:
        """Return whether the name was announced."""
        request = p2pd_pb2.DHTRequest(type=p2pd_pb2.DHTRequest.PROVIDE, cid=name, timeout=ANNOUNCE_S)
        try:
            await self._ask(p2pd_pb2.Request.DHT, ANNOUNCE_S + ASK_S, dht=request)
        except ERRORS:
            return False
        return True

    async def find(self, name: bytes, limit: int) -> dict[str, list[bytes]]:
        """Return the routes of at most `limit` others that announce a name, as far as they are found in FIND_S."""
        return {peer: routes async for peer, routes in self.providers(name, limit, FIND_S)}

    async def providers(self, name: bytes, limit: int, timeout_s: int) -> AsyncIterator[tuple[str, list[bytes]]]:
        """Yield what `find` returns as it arrives. A peer may come first without routes, and again with them."""
        request = p2pd_pb2.DHTRequest(type=p2pd_pb2.DHTRequest.FIND_PROVIDERS, cid=name, count=limit, timeout=timeout_s)
        deadline = asyncio.get_running_loop().time() + timeout_s + 1
        with contextlib.suppress(*ERRORS):
            async with asyncio.timeout_at(deadline):
                _, reader, writer = await send_request(self._p2p, p2pd_pb2.Request.DHT, dht=request)
            with contextlib.closing(writer):
                found = set[str]()
                while len(found) < limit:
                    item = p2pd_pb2.DHTResponse()
                    async with asyncio.timeout_at(deadline):
                        await read_pbmsg_safe(reader, item)
                    if item.type != p2pd_pb2.DHTResponse.VALUE:
                        break
                    peer = str(PeerID(item.peer.id))
                    found.add(peer)
                    if peer != self.peer_id:
                        # Members announce relays. Any other address would only make this node call a third party.
                        yield peer, [*filter(addresses.ends_in_relay, item.peer.addrs)][:MAX_ROUTES]

    async def _ask(self, kind: int, timeout_s: float, **fields: object) -> p2pd_pb2.Response:
        async with asyncio.timeout(timeout_s):
            response, _, writer = await send_request(self._p2p, kind, **fields)
        writer.close()
        return response


def _direct(route: bytes) -> str:
    """Return a connection's address as text; "" if it leads through a relay, or can't be read."""
    text = addresses.from_bytes(route)
    return "" if "/p2p-circuit" in text else text
