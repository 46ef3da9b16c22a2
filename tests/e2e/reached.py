"""A peer alone: says whether others can reach it, and at which address through one of them; it stays until its stdin ends.

python -m tests.e2e.reached KEY_FILE [ADDRESS]

With a key file named "hidden", it has `swarm.address = "relay"` and prints all its addresses. With one named "first", it
begins a swarm, and prints its public address once it has one. With "limit", it prints how much the peer relays.
"""

import asyncio
import sys
from pathlib import Path

from p2prl.network.addresses import is_public
from p2prl.network.libp2p import relay
from p2prl.network.libp2p.session import peer_bytes
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.peers.reach import describe_reach, serve_reach
from p2prl.runtime.identity import Identity


async def main(file: Path, *addresses: str) -> None:
    transport = Libp2pTransport(
        Identity.create(file),
        file,
        prefix="",
        address="relay" if file.name == "hidden" else "auto",
        is_first=file.name == "first",
    )
    serve_reach(transport)
    await transport.start()
    try:
        print(*transport.addresses()[:1], flush=True)
        for report in await transport.join(addresses) if addresses else ():
            if file.name == "limit":
                print(await relay.reserve(transport._require_session().p2p, peer_bytes(report.peer)), flush=True)
            print(report.error or await describe_reach(transport, report.peer), flush=True)
        reading = asyncio.create_task(asyncio.to_thread(sys.stdin.read))
        while not reading.done():
            if file.name == "first" and (public := list(filter(is_public, transport.addresses()))):
                print(public[0], flush=True)
                break
            if relayed := [each for each in transport.addresses() if "/p2p-circuit" in each]:
                print(*transport.addresses() if file.name == "hidden" else relayed[:1], flush=True)
                break
            await asyncio.wait({reading}, timeout=0.5)
        await reading
    finally:
        await transport.stop()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), *sys.argv[2:]))
