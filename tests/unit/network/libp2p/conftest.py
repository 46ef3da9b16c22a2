"""Real transports over p2pd on 127.0.0.1. Starting one takes a second, so tests that leave them whole share three."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest
import pytest_asyncio

from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.runtime.identity import Identity

Maker = Callable[..., Awaitable[Libp2pTransport]]
SWARM = "ab" * 32


@contextlib.asynccontextmanager
async def transports(folder: Path) -> AsyncIterator[Maker]:
    """Yield a function that starts a transport joined to those given. All are stopped at the end."""
    made: list[Libp2pTransport] = []

    async def start(*known: Libp2pTransport, prefix: str = SWARM, port: int = 0) -> Libp2pTransport:
        file = folder / f"{len(made)}.key"
        transport = Libp2pTransport(Identity.create(file), file, host="127.0.0.1", port=port, prefix=prefix)
        made.append(transport)
        await transport.start()
        if known:
            reports = await transport.join([other.addresses()[0] for other in known])
            assert all(report.peer for report in reports), reports
        return transport

    try:
        yield start
    finally:
        await asyncio.gather(*(transport.stop() for transport in made))


@pytest_asyncio.fixture
async def make(tmp_path: Path) -> AsyncIterator[Maker]:
    async with transports(tmp_path) as start:
        yield start


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def nodes(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[list[Libp2pTransport]]:
    """Three transports for all tests of a module; two know the first."""
    async with transports(tmp_path_factory.mktemp("nodes")) as start:
        first = await start()
        yield [first, await start(first), await start(first)]
