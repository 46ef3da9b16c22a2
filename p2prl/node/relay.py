"""A relay without a swarm or a model, for members whose routers allow no direct connection.

It passes on connections that are encrypted from end to end, and holds its share of the directory, by which members find
each other. p2pd sends no gossip over a relayed connection, so the relay also subscribes to the topics of each swarm that
greets it.
"""

import asyncio
from collections.abc import Callable, Sequence
from time import thread_time

from p2prl import __version__
from p2prl.config import NodeConfig
from p2prl.evaluation.loops.cross_check import TOPIC as OPINIONS
from p2prl.leadership.store import EVERYBODY, VOTERS
from p2prl.network.metered_transport import MeteredTransport
from p2prl.peers.loop import HELLO, NO_SWARM
from p2prl.peers.reach import serve_reach
from p2prl.peers.record_exchange import RECORD
from p2prl.records import WIRE_SCHEMAS, Hello
from p2prl.runtime import codec
from p2prl.runtime.clock import SystemClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.versions.sync.attestation import SIGNED

TOPICS = (VOTERS, EVERYBODY, RECORD, SIGNED, OPINIONS)


async def run_relay(
    home: Home, config: NodeConfig, on_started: Callable[[Sequence[str]], None], stopping: asyncio.Event
) -> None:
    """Relay until `stopping` is set. `on_started` gets the addresses. Raises PreflightFailed when the port is taken."""
    from p2prl.network.libp2p.transport import Libp2pTransport  # imports hivemind: seconds

    key = Identity.load(home.relay_key) if home.relay_key.exists() else Identity.create(home.relay_key)
    swarm = config.swarm
    inner = Libp2pTransport(
        key, home.relay_key, host=swarm.host, port=swarm.port, prefix="", address=swarm.address, is_first=True
    )
    inner.stops_while(stopping.is_set)
    clock = SystemClock()
    transport = MeteredTransport(inner, clock, is_new=lambda peer: False, cpu=thread_time)

    async def on_hello(peer: str, body: bytes) -> bytes:
        await inner.carry(codec.decode(body, Hello).swarm.hex(), TOPICS)
        hello = Hello(
            peer_id=key.peer_id,
            boot_id=bytes(8),
            swarm=NO_SWARM,
            recipe="relay",
            wire_schemas=WIRE_SCHEMAS,
            software=f"p2prl {__version__}",
            clock=clock.unix(),
        )
        return codec.encode(hello)

    transport.serve(HELLO, on_hello)
    serve_reach(transport)
    await transport.start()
    try:
        on_started(transport.addresses())
        await stopping.wait()
    finally:
        await transport.stop()
