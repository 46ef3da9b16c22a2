"""A node whose bootstraps are all dead says so, and has joined once another peer dials it."""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from benchmarks.recipes import plain_recipe
from benchmarks.speed.loop_calls import Still, founded, name_as_learner, peer
from p2prl.config import NodeConfig, SwarmSection
from p2prl.core.supervisor import end_tasks
from p2prl.errors import P2prlError
from p2prl.node.stores import Stores
from p2prl.peers.loop import MANY_PEERS, PeersLoop
from p2prl.peers.record_exchange import READ_S, RecordExchange
from p2prl.records import Hello, PeerInfo
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.releases import Outdated
from tests import factories
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Pace, Scenario
from tests.sim.scripted_ports import WEIGHTS_BYTES, write_version
from tests.sim.swarm import recipe_of
from tests.sim.trace import Recorder
from tests.stores import database_of, make_stores
from tests.unit.conftest import MakeStores, Told

DEAD = "/memory/gone/p2p/12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8"


def loop_of(stores: Stores, on_fatal: Callable[[P2prlError], None] | None = None) -> PeersLoop:
    records = RecordExchange(stores.context, stores.peers, lambda: stores.versions.head, nobody, fail)
    return PeersLoop(stores.context, stores.peers, records, on_fatal or fail)


async def nobody(address: str) -> Hello | None:
    raise AssertionError(f"{address} is nobody's")


def fail(failure: P2prlError) -> None:
    raise failure


async def test_a_dead_address_is_told_once_with_what_to_check(open_node_stores: MakeStores, told: Told) -> None:
    config = NodeConfig(swarm=SwarmSection(join=(DEAD, f"{DEAD}x", f"{DEAD}y")))
    stores = open_node_stores(config=config)
    loop = loop_of(stores)
    for _ in range(3):
        await loop.dial()
    ((level, event, values),) = told
    assert level == "warning" and not stores.peers.joined
    assert event == f"no peer answers at {DEAD} (no answer from this address), nor at 2 more addresses"
    assert values["fix"] == (
        "p2prl keeps trying; check that a node runs there, that the address is right, and that no firewall blocks it"
    )
    assert stores.context.log.notices["no_peers"].message == event


async def test_the_way_into_a_swarm_is_remembered_for_this_swarm(open_node_stores: MakeStores) -> None:
    """Even if nobody answered yet. A home that goes on with another swarm begins it alone."""
    await loop_of(open_node_stores(config=NodeConfig(swarm=SwarmSection(join=(DEAD,))))).dial()
    assert open_node_stores().peers.known_addresses() == (DEAD,)
    recipe, _ = plain_recipe("addition")
    other = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"max_age": 8})})
    assert open_node_stores(recipe=other).peers.known_addresses() == ()


async def test_the_owner_does_not_miss_a_removed_member(open_node_stores):
    recipe = plain_recipe("addition")[0].model_copy(update={"invite_only": True})
    await loop_of(open_node_stores(recipe=recipe, config=NodeConfig(swarm=SwarmSection(join=(DEAD,))))).dial()
    stores = open_node_stores(recipe=recipe)
    assert stores.peers.known_addresses() == (DEAD,)
    stores.context.members.found(stores.context.identity, 1.0, b"", remove=[DEAD.rpartition("/")[2]])
    await loop_of(stores).dial()
    assert stores.peers.joined and "no_peers" not in stores.context.log.notices


@pytest.mark.parametrize("num_peers", [300, 10_000])
def test_a_learner_that_knows_many_peers_calls_ten_in_a_round(open_node_stores: MakeStores, num_peers: int) -> None:
    """Half of the peers were heard, and the others are only connected. One of these is a learner, which it must meet."""
    stores, peers = open_node_stores(recipe=founded(), clock=Still()), [peer(number) for number in range(num_peers)]
    name_as_learner(stores, learner := factories.identity(3).peer_id)
    loop = loop_of(stores)
    for each in peers[: num_peers // 2]:
        stores.peers.heard(each)
    loop._greeted = dict.fromkeys(peers[:MANY_PEERS], True)
    called = loop._to_greet(frozenset({*peers, learner}))
    assert learner in called and 8 <= len(called) - 1 <= 10


def world_in(folder: Path) -> World:
    base_hash = write_version(folder / "base", bytes(WEIGHTS_BYTES))
    return World(
        recipe=recipe_of(Scenario(2, 1.0), base_hash), base_path=folder / "base", pace=Pace(), seed=1,
        clock=LoopClock(), network=MemoryNetwork(1), recorder=Recorder(), folder=folder,
    )  # fmt: skip


def test_a_node_that_was_dialled_has_joined(memory_path: Path) -> None:
    async def program() -> None:
        world = world_in(memory_path)
        first, second = Place(world, 0), Place(world, 1)
        lonely = Life(world, first, (DEAD,))
        await asyncio.sleep(10)
        assert not lonely.stores.peers.joined and "no_peers" in lonely.context.log.notices
        caller = Life(world, second, (first.address,))
        await asyncio.sleep(10)
        try:
            assert lonely.stores.peers.joined and "no_peers" not in lonely.context.log.notices
        finally:
            for life, place in ((lonely, first), (caller, second)):
                await life.kill()
                place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())


@pytest.mark.slow
def test_the_directory_is_read_rarely_and_a_new_peer_is_asked_for_its_record(memory_path: Path) -> None:
    """Read every 2 s, it was most of what an idle swarm sent, and grew with the square of its size."""

    async def program() -> None:
        world = world_in(memory_path)
        first, second = Place(world, 0), Place(world, 1)
        life, reads = Life(world, first, ()), list[float]()
        get = life.context.transport.get

        async def counted(key: str) -> dict[str, bytes]:
            reads.append(life.context.now())
            return await get(key)

        life.context.transport.get = counted  # pyright: ignore
        await asyncio.sleep(200)
        assert len(reads) <= 4 + 200 / READ_S
        num_read = len(reads)
        other = Life(world, second, (first.address,))
        await asyncio.sleep(READ_S / 4)
        assert life.stores.peers.infos().keys() == {second.peer} and len(reads) == num_read
        for each, place in ((life, first), (other, second)):
            await each.kill()
            place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())


@pytest.mark.slow
@pytest.mark.parametrize(("schemas", "code"), [((99,), Outdated.THIS), ((1, 2), Outdated.PEER), ((), Outdated.PEER)])
def test_a_release_without_a_common_wire_schema_is_left_out_until_one_is_updated(
    memory_path: Path, schemas: tuple[int, ...], code: str
) -> None:
    async def program() -> None:
        world = world_in(memory_path)
        first, second = Place(world, 0), Place(world, 1)
        life = Life(world, first, ())
        with pytest.MonkeyPatch.context() as other_release:
            other = Life(world, second, (first.address,))
            for name in ("hello", "describe"):
                state = partial(with_schemas, schemas, getattr(other.stores.peers, name))
                other_release.setattr(other.stores.peers, name, state)
            await asyncio.sleep(20)
            told = life.context.log.notices
            assert life.stores.peers.others() == [] and [each for each in Outdated if each in told] == [code]
            assert "update p2prl" in told[code].fix
        await other.kill()
        other = Life(world, second, (first.address,))
        await asyncio.sleep(20)
        assert life.stores.peers.others() == [second.peer] and code not in told
        for each, place in ((life, first), (other, second)):
            await each.kill()
            place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())


def with_schemas(schemas: tuple[int, ...], make: Callable[..., Hello | PeerInfo], *args: Any) -> Hello | PeerInfo:
    return msgspec.structs.replace(make(*args), wire_schemas=schemas)


@pytest.mark.parametrize("was_right", [False, True])
def test_only_a_clock_that_never_was_right_ends_a_new_node(memory_path: Path, was_right: bool) -> None:
    class Moved(LoopClock):
        def unix(self) -> float:
            return super().unix() + 60.0 * (self.monotonic() > 15.0 or not was_right)

    async def program() -> None:
        network, fatal, tasks = MemoryNetwork(1), list[P2prlError](), []
        addresses, databases = list[str](), []
        for number, clock in enumerate((LoopClock(), LoopClock(), LoopClock(), Moved())):
            home, config = memory_path / str(number), NodeConfig(swarm=SwarmSection(join=tuple(addresses)))
            databases.append(database_of(home, clock))
            stores = make_stores(home, databases[-1], number=number, network=network, clock=clock, config=config)
            await stores.context.transport.start()
            addresses += stores.context.transport.addresses()
            tasks.append(asyncio.create_task(loop_of(stores, fatal.append).run()))
        await asyncio.sleep(25)
        await end_tasks(tasks)
        for database in databases:
            database.close()
        assert "clock_skew" in stores.context.log.notices and bool(fatal) != was_right

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
