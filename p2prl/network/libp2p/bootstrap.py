"""Join the network through known addresses, with a report on each.

All addresses are tried at once, each with its own short timeout. p2pd, the libp2p daemon, would try them one after
another, and exit when none answers.
"""

# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import contextlib
from collections.abc import Sequence

from p2prl.errors import ConfigError
from p2prl.network import addresses
from p2prl.network.libp2p.session import NETWORK_ERRORS, Session, peer_bytes
from p2prl.network.transport import JoinReport

PROBE_S = 1.0
DIAL_S = 8.0
PING_S = 4.0
TABLES_S = 5.0  # to fill the DHT's routing table


async def join(session: Session, texts: Sequence[str]) -> list[JoinReport]:
    reports = [
        JoinReport(text, error=error) if error else JoinReport(text, peer=addresses.peer_of(text))
        for text, error in zip(texts, await asyncio.gather(*(_join(session, text) for text in texts)), strict=True)
    ]
    if any(report.peer for report in reports):
        await fill_tables(session)
    return reports


async def fill_tables(session: Session) -> None:
    with contextlib.suppress(*NETWORK_ERRORS):
        await asyncio.wait_for(session.node.find_nearest_nodes([session.node.node_id]), TABLES_S)


async def ping(session: Session, peer: str) -> bool:
    """Whether a connected peer's directory answers, which enters each node into the other's routing table."""
    try:
        return await asyncio.wait_for(session.node.protocol.call_ping(peer_bytes(peer)), PING_S) is not None
    except NETWORK_ERRORS:
        return False


async def _join(session: Session, text: str) -> str:
    """Return the reason why joining failed, or ""."""
    if error := await dial(session, text):
        return error
    if await ping(session, addresses.peer_of(text)):
        return ""
    return "connected, but its directory did not answer: it is busy, or not a p2prl node"


async def dial(session: Session, text: str) -> str:
    """Return the reason why no peer answered at the address, or ""."""
    try:
        address = addresses.check(text)
    except ConfigError as error:
        return str(error)
    peer = addresses.peer_of(address)
    if peer == str(session.p2p.peer_id):
        return "this is our own address"
    if error := await _probe(*addresses.tcp_endpoint(address)):
        return error
    try:
        await session.dial(address, DIAL_S)
    except TimeoutError:
        return f"the port is open but no libp2p answered within {DIAL_S:g} s"
    except NETWORK_ERRORS as error:
        return f"the port is open but {peer} did not answer there: {str(error)[:160]}"
    return ""


async def _probe(host: str, port: int) -> str:
    try:
        _, writer = await asyncio.wait_for(asyncio.open_connection(host, port), PROBE_S)
    except TimeoutError:
        return f"no TCP answer from {host} port {port} within {PROBE_S:g} s"
    except OSError as error:
        return f"can't connect to {host} port {port}: {error.strerror or error}"
    writer.close()
    return ""
