"""The counters of the real network process show its traffic, which is how relayed bytes reach the limits."""

import sys
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from p2prl.config import NodeConfig, SwarmSection
from p2prl.node.node import make_transport
from p2prl.runtime.identity import Identity

NUM_BYTES = 100 * 2**16


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts the bytes of a process")
async def test_a_download_passes_through_the_network_process_twice(tmp_path: Path) -> None:
    config = NodeConfig(swarm=SwarmSection(host="127.0.0.1", port=0))
    host, guest = (make_transport(Identity.create(tmp_path / name), tmp_path / name, config, b"s") for name in "ab")

    async def blocks(peer: str, body: bytes) -> AsyncIterator[bytes]:
        for _ in range(NUM_BYTES // 2**16):
            yield bytes(2**16)

    host.serve_stream("blocks", blocks)
    try:
        await host.start()
        await guest.start()
        await guest.join(host.addresses())
        assert guest.process_bytes() < 100_000
        async for _ in guest.stream(host.peer_id, "blocks", b"", max_bytes=NUM_BYTES):
            pass
        assert guest.process_bytes() == pytest.approx(2 * NUM_BYTES, rel=0.05)
    finally:
        await guest.stop()
        await host.stop()
