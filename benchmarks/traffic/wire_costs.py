"""Measure what p2pd moves for a call, a stream and a gossiped message, among 16 real transports on loopback.

Out: bytes for each node that takes part, sent and received: over its connections to peers, and all that p2pd reads and
writes, which has each byte again on its way to or from the node's own daemon. `bin/bench scale` counts with the first.

    python -m benchmarks.traffic.wire_costs
"""

import asyncio
import os
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import numpy as np

from benchmarks.traffic.idle_nodes import moved_by
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.runtime.identity import Identity

NUM_NODES, NUM_CALLS, NUM_MESSAGES = 16, 200, 20
SETTLE_S, GOSSIP_EVERY_S = 10.0, 1.0
TOPICS = ("news", "lease")  # with a short name and with a long one


async def main() -> None:
    with tempfile.TemporaryDirectory() as folder:
        nodes = [node(Path(folder) / f"{number}.key") for number in range(NUM_NODES)]
        try:
            for number, each in enumerate(nodes):
                await each.start()
                await each.join([other.addresses()[0] for other in nodes[:number]])
            await asyncio.sleep(SETTLE_S)
            await measure(nodes)
        finally:
            await asyncio.gather(*(each.stop() for each in nodes))


def node(key: Path) -> Libp2pTransport:
    async def answer(peer: str, body: bytes) -> bytes:
        return os.urandom(int(body))

    async def items(peer: str, body: bytes) -> AsyncIterator[bytes]:
        num_items, num_bytes = map(int, body.split())
        for _ in range(num_items):
            yield os.urandom(num_bytes)

    transport = Libp2pTransport(Identity.create(key), key, host="127.0.0.1", prefix="ab" * 32)
    transport.serve("announce", answer)
    transport.serve_stream("manifests", items)
    for topic in TOPICS:
        transport.subscribe(topic, lambda peer, data: None)
    return transport


async def measure(nodes: Sequence[Libp2pTransport]) -> None:
    first, second = nodes[:2]

    async def call(num_bytes: int) -> None:
        await first.call(second.peer_id, "announce", b"%d" % num_bytes)

    async def stream(num_items: int, num_bytes: int) -> None:
        async for _ in first.stream(second.peer_id, "manifests", b"%d %d" % (num_items, num_bytes), max_bytes=2**20):
            pass

    async def gossip(topic: str, num_bytes: int) -> None:
        await first.publish(topic, os.urandom(num_bytes))
        await asyncio.sleep(GOSSIP_EVERY_S)

    print(f"{'bytes for each node':44}{'with peers':>12}{'read and written':>18}")
    await report("a second of silence", nodes, NUM_MESSAGES, lambda: asyncio.sleep(GOSSIP_EVERY_S))
    for size in (1, 2000):
        await report(f"a call for {size} bytes", nodes[:2], NUM_CALLS, lambda size=size: call(size))
    for shape in ((1, 1), (1, 2000), (5, 2000)):
        name = "a stream of {} times {} bytes".format(*shape)
        await report(name, nodes[:2], NUM_CALLS, lambda shape=shape: stream(*shape))
    for message in (("news", 200), ("news", 400), ("lease", 400)):
        name = "a message on {!r} of {} bytes".format(*message)
        await report(name, nodes, NUM_MESSAGES, lambda message=message: gossip(*message))


async def report(name: str, nodes: Sequence[Libp2pTransport], times: int, act: Callable[[], Awaitable[None]]) -> None:
    before = np.array(moved_by([each._require_session().pid for each in nodes]))
    for _ in range(times):
        await act()
    with_peers, in_all = (np.array(moved_by([each._require_session().pid for each in nodes])) - before).mean(
        axis=0
    ) / times
    print(f"{name:44}{with_peers:12,.0f}{in_all:18,.0f}")


if __name__ == "__main__":
    asyncio.run(main())
