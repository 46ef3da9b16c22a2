"""Only peers that the recipe names may lead and vote, and replayed leases are refused."""

import asyncio
from pathlib import Path

import pytest

from p2prl.errors import BadRecord
from p2prl.node.stores import Stores
from p2prl.peers.loop import HELLO
from p2prl.records import WIRE_SCHEMAS, Hello, Lease, VoteReply
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from tests import factories
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World, identity_of
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_ports import WEIGHTS_BYTES, write_version
from tests.sim.swarm import recipe_of
from tests.sim.trace import Recorder


def test_a_lease_that_another_peer_recorded_is_refused(stores: Stores) -> None:
    key = factories.identity(3)
    lease = codec.sign_record(
        Lease(1, key.peer_id, 0, stores.versions.base, bytes(32), 0, 0), key, stores.context.swarm
    )
    with pytest.raises(BadRecord, match="a lease of another leader") as failure:
        stores.leadership.on_lease(factories.identity(4).peer_id, lease)
    assert failure.value.peer == factories.identity(4).peer_id and stores.leadership.leader == ""
    stores.leadership.on_lease(key.peer_id, lease)
    assert stores.leadership.leader == key.peer_id


def test_a_node_takes_the_size_of_the_swarm_from_its_leader(stores: Stores) -> None:
    """An ordinary node of a large swarm knows a dozen peers, and has read the directory when it joined."""
    key = factories.identity(3)
    lease = Lease(1, key.peer_id, 0, stores.versions.base, bytes(32), 0, 0, num_nodes=3000)
    assert stores.peers.num_members() == 1
    stores.leadership.on_lease(key.peer_id, codec.sign_record(lease, key, stores.context.swarm))
    assert stores.peers.num_members() == 3000


async def join_and_refuse(world: World, number: int, address: str) -> None:
    """Take part as a peer that answers every call and grants no vote."""
    key = identity_of(77, number)
    transport = world.guest_transport(key.peer_id)
    swarm = world.recipe.swarm_id

    async def hello(peer: str, body: bytes) -> bytes:
        made = Hello(key.peer_id, bytes(8), swarm, "", WIRE_SCHEMAS, "", world.clock.unix())
        return codec.encode(made)

    async def refuse(peer: str, body: bytes) -> bytes:
        return codec.encode(VoteReply(b"", "lease_alive", b""))

    transport.serve(HELLO, hello)
    transport.serve("vote", refuse)
    await transport.start()
    await transport.join([address])


def test_twenty_peers_that_refuse_their_votes_stop_no_swarm_that_names_its_learners(memory_path: Path) -> None:
    """In an earlier release such peers left the swarm without a leader for ever."""

    async def program() -> None:
        base_hash = write_version(memory_path / "base", bytes(WEIGHTS_BYTES))
        recipe = recipe_of(Scenario(2, 1.0, learning=Learning(groups_per_step=2, max_in_flight=4)), base_hash)
        named = tuple(identity_of(1, number).peer_id for number in range(2))
        learner = recipe.learner.model_copy(update={"learners": named})
        world = World(
            recipe=recipe.model_copy(update={"learner": learner}), base_path=memory_path / "base", pace=Pace(), seed=1,
            clock=LoopClock(), network=MemoryNetwork(1), recorder=Recorder(), folder=memory_path,
        )  # fmt: skip
        places = [Place(world, number) for number in range(2)]
        lives = [Life(world, place, (places[0].address,)) for place in places]
        for number in range(20):
            await join_and_refuse(world, number, places[number % 2].address)
        await asyncio.sleep(15)
        leader = next(life for life in lives if life.stores.leadership.leads)
        (other,) = (life for life in lives if life is not leader)
        assert len(other.stores.peers.live()) > 20
        await leader.kill()
        await asyncio.sleep(10)
        assert other.stores.leadership.leads
        await other.kill()
        for place in places:
            place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
