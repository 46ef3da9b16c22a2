"""A long line on one machine: a TCP proxy before each given port of 127.0.0.1 that holds back all that passes.

In: ports. Out: the ports to dial instead.

    python -m benchmarks.traffic.delay_proxy FD FOLDER

TCP itself is acknowledged at once: only what runs over it (yamux, our protocol) feels the delay. A real line adds TCP's
own window on top.
"""

import asyncio
import contextlib
from pathlib import Path

from benchmarks.harness.measuring import read_plan, run, serve_until_end

ONE_WAY_S = 0.05
READ_BYTES = 256 * 2**10
MAX_READS = 1024  # held in one direction of one connection


async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Write what is read, ONE_WAY_S later, up to the end of the stream."""
    loop = asyncio.get_running_loop()
    held: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(MAX_READS)

    async def read() -> None:
        data = b"begun"
        while data:
            data = b""
            with contextlib.suppress(ConnectionError):
                data = await reader.read(READ_BYTES)
            await held.put((loop.time() + ONE_WAY_S, data))

    async with asyncio.TaskGroup() as both:
        both.create_task(read())
        data = b"begun"
        while data:
            at, data = await held.get()
            await asyncio.sleep(max(0.0, at - loop.time()))
            with contextlib.suppress(OSError):  # the other direction ends then, too
                writer.write(data)
                await writer.drain()
        with contextlib.suppress(OSError):
            writer.write_eof()


async def serve(target_port: int) -> asyncio.Server:
    """Start a proxy on a port of its own."""

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer), contextlib.suppress(ConnectionError):
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target_port)
            with contextlib.closing(far_writer):
                await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

    return await asyncio.start_server(connected, "127.0.0.1", 0)


async def proxies(folder: Path) -> None:
    servers = [await serve(port) for port in read_plan(folder, list[int])]
    await serve_until_end([server.sockets[0].getsockname()[1] for server in servers])


if __name__ == "__main__":
    raise SystemExit(run(proxies))
