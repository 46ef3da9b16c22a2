"""Test whether this node's port is reachable from the internet, by asking a peer to dial it back.

A node only dials back the IP address that the request came from, so it can't be used to scan other hosts.
"""

import asyncio
import math
from collections.abc import Iterable, Sequence
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import ConfigError, PeerError
from p2prl.network.addresses import LAN, check, host_part, is_loopback, is_public, needs_ip6, tcp_endpoint
from p2prl.network.meeting import MeetingState
from p2prl.network.transport import Transport
from p2prl.peers.store import Peers
from p2prl.runtime import codec

METHOD = "p2prl/reach"
SEEN_AT = "p2prl/seen-at"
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

    async def seen_at(peer: str, body: bytes) -> bytes:
        return transport.host(peer).encode()

    transport.serve(METHOD, handle)
    transport.serve(SEEN_AT, seen_at)


async def ask_address(transport: Transport, peer: str, port: int) -> str:
    """Return this node's public address, by the host at which a peer sees it; "" if the peer can't tell."""
    try:
        host = (await transport.call(peer, SEEN_AT, b"")).decode("ascii", "replace")
        address = check(f"{host_part(host)}/tcp/{port}/p2p/{transport.peer_id}")
    except PeerError, ConfigError:
        return ""
    return address if "/" not in host and is_public(address) else ""


async def ask_reach(transport: Transport, peer: str, port: int) -> bool | None:
    """Return whether a peer can connect to a port of this machine; None if the peer can't tell."""
    try:
        return codec.decode(await transport.call(peer, METHOD, codec.encode(port)), bool)
    except PeerError:
        return None  # It is gone, or behind a relay.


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
    if transport.meeting_state().now != "off":
        return f"not at its port, but members can meet it through the IPFS network. {remedy}"
    return f"not directly. It works by relays, but slower. {remedy}"


def where_invite_works(addresses: Sequence[str], reachability: str, meeting: MeetingState) -> str:
    """Say from where others can join with an invite that holds these addresses."""
    public = [address for address in addresses if is_public(address)]
    direct = [address for address in public if "/p2p-circuit" not in address]
    if addresses and all(map(is_loopback, addresses)):
        return "It works on this machine only."
    if direct and reachability == "yes" and not needs_ip6(direct):
        return "It works from everywhere: a peer outside has reached your node."
    if len(direct) < len(public):
        return "It works from everywhere, through a relay."
    if meeting.now == "announced" and meeting.randomises_ports:
        return (
            "It works in your own network. Through IPFS it works only for those with an open port or IPv6, since your "
            "router chooses random ports. The others need a relay: p2prl relay --help"
        )
    if meeting.now == "announced":
        return (
            "It works from other networks too, for those who agree to use IPFS, and also after your address has changed. "
            "If two routers allow no direct connection, both nodes say so."
        )
    if not direct:
        text = "It works only in your own network, since your node knows no public address of its own."
    elif reachability == "no":
        text = "It may work only in your own network: a peer outside could not reach your node."
    elif needs_ip6(direct):
        text = "It works in your own network. From outside it needs IPv6, and a router that lets the port in."
    else:
        text = "It holds a public address, which no peer outside has tried yet. A firewall may block it."
    remedies = {
        "off": "To be found without an open port: p2prl invite --ipfs. If you opened a port by hand, set swarm.address.",
        "connecting": "Your node is not announced on the IPFS network yet. Once it is, this invite works there too.",
        "unreachable": "No node of the IPFS network answers. Once one does, this invite works there too.",
    }
    return f"{text} {remedies[meeting.now]}"


async def watch_reach(context: NodeContext, peers: Peers) -> None:
    """Keep `peers.reachability` up to date, and announce the address at which a peer has reached this node."""
    tested_at = -math.inf
    tested: Sequence[str] = ()  # the addresses that this node had after the last test
    while True:
        await asyncio.sleep(ROUND_S)
        if peers.reachability != "unknown" and context.transport.addresses() != tested:
            peers.address_changed()
        if peers.reachability == "yes" and context.now() - tested_at < AGAIN_S:
            continue
        address = outer_address(context.transport.addresses())
        outside = [peer for peer in peers.others() if context.transport.network(peer) not in ("", LAN)]
        for peer in outside[:MAX_ASKED] if address else ():
            port = tcp_endpoint(address)[1]
            reached = await ask_reach(context.transport, peer, port)
            if reached is not None:
                context.transport.confirm(await ask_address(context.transport, peer, port) if reached else "")
                peers.port_tested(reached)
                tested_at = context.now()
                tested = context.transport.addresses()
                break


async def _is_reachable(host: str, port: int) -> bool:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), DIAL_TIMEOUT_S)
    except OSError:
        return False
    writer.close()
    return True
