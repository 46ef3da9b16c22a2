"""Test whether this node's port is reachable from the internet, by asking a peer to dial it back.

A node only dials back the IP address that the request came from, so it can't be used to scan other hosts.
"""

import asyncio
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError
from p2prl.network.addresses import LAN, is_public, tcp_endpoint
from p2prl.network.transport import Transport
from p2prl.peers.store import Peers
from p2prl.runtime import codec

METHOD = "p2prl/reach"
DIAL_TIMEOUT_S = 2.0
ROUND_S = 30.0  # between tests, until one succeeds
AGAIN_S = 600.0  # between tests after that
MAX_ASKED = 3
ROUTER_S = 10  # for the router to map a port; UPnP takes about 6 s
Port = Annotated[int, Meta(ge=1, le=65535)]


def serve_reach(transport: Transport) -> None:
    async def handle(peer: str, body: bytes) -> bytes:
        port = codec.decode(body, Port)  # pyright: ignore[reportArgumentType]
        if not transport.host(peer):
            await transport.peers()  # the peer is new
        host = transport.host(peer)
        return codec.encode(await _is_reachable(host, port)) if host else b""

    transport.serve(METHOD, handle)


async def ask_reach(transport: Transport, peer: str, port: int) -> bool | None:
    """Return whether a peer can connect to a port of this machine; None if the peer can't tell."""
    try:
        return codec.decode(await transport.call(peer, METHOD, codec.encode(port)), bool)
    except PeerError:
        return None  # of an older release, or behind a relay


def outer_address(addresses: Iterable[str]) -> str:
    """Return the address to try from outside, the router's where it opened a port; "" where only relays lead here."""
    direct = [each for each in addresses if "/tcp/" in each and "/p2p-circuit" not in each]
    return max(direct, key=is_public, default="")


async def describe_reach(transport: Transport, peer: str) -> str:
    """Say whether `peer` can reach this machine, and if not, what to do. Gives the router time to open a port."""
    first = address = outer_address(transport.addresses())
    if not first:
        return "through relays alone"
    reached = await ask_reach(transport, peer, tcp_endpoint(first)[1])
    for _ in range(ROUTER_S if reached is False else 0):
        await asyncio.sleep(1.0)
        address = outer_address(transport.addresses())
        if address != first:
            reached = await ask_reach(transport, peer, tcp_endpoint(address)[1])
            break
    if reached is None:
        return "not known yet"
    if reached:
        return "yes" if address == first else "yes, your router opened a port for it"
    remedy = f"To fix it, switch on UPnP in your router, or let TCP port {tcp_endpoint(first)[1]} in"
    return f"not directly. It works by relays, but slower. {remedy}"


async def watch_reach(context: NodeContext, peers: Peers) -> None:
    """Keep `peers.reachability` up to date."""
    while True:
        await asyncio.sleep(AGAIN_S if peers.reachability == "yes" else ROUND_S)
        address = outer_address(context.transport.addresses())
        outside = [peer for peer in peers.others() if context.transport.network(peer) not in ("", LAN)]
        for peer in outside[:MAX_ASKED] if address else ():
            reached = await ask_reach(context.transport, peer, tcp_endpoint(address)[1])
            if reached is not None:
                peers.port_tested(reached)
                break


async def _is_reachable(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), DIAL_TIMEOUT_S)
    except OSError:
        return False
    writer.close()
    return True
