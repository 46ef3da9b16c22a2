"""A holder of the transfer benchmark: serves the file `version` in FOLDER over our transport.

In: whether to serve it over hivemind's bare P2P too. Out: `Holder`; then pieces to whoever asks, until it is ended.

    python -m benchmarks.traffic.transfer_holder FD FOLDER

Calls of `behave` set a cap for its upload, and whether it serves false bytes.
"""

import contextlib
import os
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness.measuring import read_plan, run, serve_until_end
from benchmarks.traffic import bare_hivemind
from benchmarks.traffic.transfers import BEHAVE, VERSION, Behaviour, Holder
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.network.metered_transport import MeteredTransport
from p2prl.records import Content
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.versions.chain.contents import content_of
from p2prl.versions.chain.publish_plan import KEYFRAME
from p2prl.versions.transfer.serve import PieceServer

SWARM = bytes(range(32))
HEAD_BYTES = 1024  # an item up to this size is no data


def content_in(folder: Path) -> Content:
    return content_of(folder / VERSION, KEYFRAME, None)


def make_transport(folder: Path, name: str) -> MeteredTransport:
    file = folder / f"{name}.key"
    inner = Libp2pTransport(Identity.create(file), file, host="127.0.0.1", prefix=SWARM.hex(), relay=False)
    return MeteredTransport(inner, SystemClock(), is_new=lambda peer: False)


class Spoiled:
    """Registers stream handlers whose data is false while `is_corrupt`."""

    def __init__(self, transport: MeteredTransport, is_corrupt: Callable[[], bool]) -> None:
        self.serve, self._transport, self._is_corrupt = transport.serve, transport, is_corrupt
        self.is_new = transport.is_new

    def serve_stream(self, method: str, handler: Any) -> None:
        async def spoiled(peer: str, body: bytes) -> AsyncIterator[bytes]:
            async with contextlib.aclosing(handler(peer, body)) as items:
                async for item in items:
                    is_false = len(item) > HEAD_BYTES and self._is_corrupt()
                    yield bytes([item[0] ^ 1]) + item[1:] if is_false else item

        self._transport.serve_stream(method, spoiled)


async def serve(folder: Path) -> None:
    behaviour, pieces = Behaviour(), content_in(folder).pieces
    transport = make_transport(folder, f"holder{os.getpid()}")

    async def behave(peer: str, body: bytes) -> bytes:
        nonlocal behaviour
        behaviour = msgspec.json.decode(body, type=Behaviour)
        transport.set_rates(behaviour.up, None)
        return b"done"

    transport.serve(BEHAVE, behave)
    # Data is spoiled above the transport, whose caps and checks stay as they are.
    spoiled: Any = Spoiled(transport, lambda: behaviour.corrupt)
    find, expect = (lambda _: folder / VERSION), (lambda _: pieces)
    PieceServer(spoiled, SystemClock(), find, expect, item_bytes=transport.up_item_bytes)
    async with contextlib.AsyncExitStack() as stack:
        stack.push_async_callback(transport.stop)
        await transport.start()
        raw = ""
        if read_plan(folder, bool):
            p2p = await bare_hivemind.serve_file(folder / VERSION)
            stack.push_async_callback(bare_hivemind.end_p2p, p2p)
            raw = await bare_hivemind.address_of(p2p)
        await serve_until_end(Holder(transport.addresses()[0], os.getpid(), raw))


if __name__ == "__main__":
    raise SystemExit(run(serve))
