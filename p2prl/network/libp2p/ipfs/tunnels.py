"""Carry a connection of the swarm's p2pd through a stream between two IPFS daemons.

A punched hole belongs to the process that punched it, so the swarm's p2pd can't use it itself. It connects to a port on this
machine instead, and the bytes are copied. Its own handshake and encryption run from end to end. A stream that passes
through a relay is never used.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

from p2prl.errors import Unreachable
from p2prl.network.addresses import host_part, network_of
from p2prl.network.libp2p.ipfs.daemon import Stream

MAX_TUNNELS = 96  # fewer than the connections that the IPFS daemon keeps
MAX_OF_NETWORK = 16  # so that one stranger can't take them all
CHUNK_BYTES = 256 * 2**10
LOCALHOST = "127.0.0.1"


class Tunnels:
    """`spawn` runs a coroutine for as long as the meeting place is open."""

    def __init__(self, spawn: Callable[[Coroutine[Any, Any, None]], object]) -> None:
        self._spawn = spawn
        self.routes: dict[str, str] = {}  # the address that the swarm's p2pd sees -> that of the other machine

    def check(self, stream: Stream) -> None:
        """Raise Unreachable unless the stream may become a tunnel."""
        if not stream.route:
            raise Unreachable("a relay of the IPFS network carries no swarm's traffic")
        networks = [network_of(route) for route in self.routes.values()]
        if len(networks) >= MAX_TUNNELS or networks.count(network_of(stream.route)) >= MAX_OF_NETWORK:
            raise Unreachable("this node has as many tunnels as it can keep")

    async def lead_in(self, stream: Stream, host: str, port: int) -> None:
        """Connect an incoming stream to the port of the swarm's p2pd, until either side ends."""
        self.check(stream)
        reader, writer = await asyncio.open_connection(host, port, limit=CHUNK_BYTES)
        await self._carry(stream, reader, writer)

    @contextlib.asynccontextmanager
    async def entrance(self, stream: Stream) -> AsyncIterator[str]:
        """Yield an address whose first connection is led into the stream. If none comes, the stream is closed."""
        is_used = False

        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            nonlocal is_used
            if is_used:
                writer.close()
                return
            is_used = True
            self._spawn(self._carry(stream, reader, writer))

        server = await asyncio.start_server(accept, LOCALHOST, 0, limit=CHUNK_BYTES)
        try:
            yield f"{host_part(LOCALHOST)}/tcp/{server.sockets[0].getsockname()[1]}"
        finally:
            server.close()
            if not is_used:
                stream.writer.close()

    async def _carry(self, stream: Stream, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        host, port = writer.get_extra_info("sockname")[:2]
        local = f"{host_part(host)}/tcp/{port}"
        self.routes[local] = stream.route
        copies = [asyncio.create_task(_copy(stream.reader, writer)), asyncio.create_task(_copy(reader, stream.writer))]
        try:
            await asyncio.wait(copies, return_when=asyncio.FIRST_COMPLETED)
        finally:
            self.routes.pop(local, None)
            for copy in copies:
                copy.cancel()
            writer.close()
            stream.writer.close()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
