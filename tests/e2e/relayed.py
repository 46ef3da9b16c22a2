"""One node of a test with relays. It prints its peer id or address, and stays until its stdin ends.

python -m tests.e2e.relayed relay FOLDER HOST
python -m tests.e2e.relayed holder FOLDER RELAY_ADDRESS
python -m tests.e2e.relayed fetcher FOLDER RELAY_ADDRESS HOLDER

The holder serves the built-in model as a version. The fetcher downloads it, and prints the seconds since it began to join,
whether the state's hash is right, and whether its connection to the holder is relayed.
"""

import asyncio
import json
import sys
import time
from pathlib import Path

from p2prl.errors import PeerError
from p2prl.models import builtin
from p2prl.models.state import state_hash
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.network.metered_transport import MeteredTransport
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.versions.chain.contents import content_of
from p2prl.versions.transfer.serve import PieceServer
from p2prl.versions.transfer.transfer import fetch

VERSION = Path(builtin.__file__).with_name("builtin_weights") / "addition.safetensors"
PORT = 4242
PATIENCE_S = 60.0


async def main(role: str, folder: str, address: str, holder: str = "") -> None:
    key = Path(folder) / f"{role}.key"
    is_relay = role == "relay"
    options = {"port": PORT, "address": f"/ip4/{address}/tcp/{PORT}"} if is_relay else {}
    inner = Libp2pTransport(Identity.create(key), key, prefix="", **options)
    transport = MeteredTransport(inner, SystemClock(), is_new=lambda peer: False)
    content = content_of(VERSION, "anchor", None)
    if role == "holder":
        PieceServer(transport, SystemClock(), lambda name: VERSION, lambda name: content.pieces)
    await transport.start()
    try:
        began = time.monotonic()
        if not is_relay:
            (report,) = await transport.join([address])
            assert report.peer, report.error
        print(transport.addresses()[0] if is_relay else transport.peer_id, flush=True)
        while holder and time.monotonic() - began < PATIENCE_S:
            try:
                path = await fetch(transport, content, lambda: [holder], Path(folder))
            except PeerError:
                await asyncio.sleep(1.0)  # as the follower does
                continue
            is_relayed = holder in await transport.peers() and transport.is_relayed(holder)
            found = {"seconds": time.monotonic() - began, "is_whole": state_hash(path) == state_hash(VERSION)}
            print(json.dumps(found | {"is_relayed": is_relayed, "bytes": content.content_bytes}), flush=True)
            return
        if not holder:
            await asyncio.to_thread(sys.stdin.read)
    finally:
        await transport.stop()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
