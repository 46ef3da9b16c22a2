"""Which successors a node takes from its peers, and when it follows one."""

import asyncio
from pathlib import Path
from types import SimpleNamespace

import pytest

from benchmarks.recipes import plain_recipe
from p2prl.config import NodeConfig, SwarmSection
from p2prl.core.lineage import Lineage, read_successor
from p2prl.errors import BadRecord, BadSignature
from p2prl.founder_code import consent
from p2prl.node import succession
from p2prl.node.startup.inheritance import delete_earlier_weights
from p2prl.node.succession import StartFailure, Succession
from p2prl.peers.lineage_exchange import fetch_lineage
from p2prl.planning.demands import extra_demands
from p2prl.records import RosterLearner, Version
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.database import MEMORY, Database
from p2prl.runtime.paths import Home
from tests import factories
from tests.sim.event_loop import VirtualLoop
from tests.sim.memory_transport import MemoryNetwork
from tests.stores import make_stores
from tests.successors import sign, successor_of, text_of
from tests.unit.version_nodes import Swarm
from tests.unit.versions.long_chain import lengthen
from tests.unit.versions.test_attestation import LENGTH, old_steps, until_it_follows, virtual

FOUNDER = factories.identity(9)
FRIENDS = plain_recipe("addition")[0]
PUBLIC = type(FRIENDS).model_validate(
    FRIENDS.model_dump(by_alias=True) | {"learner": FRIENDS.learner.model_dump() | {"founder": FOUNDER.peer_id}}
)
SLOWER = successor_of(PUBLIC, learner={"learning_rate": 1e-4})
FASTER = successor_of(PUBLIC, learner={"learning_rate": 4e-4})
TRAINED = Version(0, 3, bytes(32))
LEARNERS = (RosterLearner(factories.identity(1).peer_id, 2**40),)


class Member:
    """A node of which only the succession runs."""

    def __init__(self, folder: Path, network: MemoryNetwork, number: int, recipe, config=None):
        self.database = Database(MEMORY)
        self.stores = make_stores(
            folder / str(number),
            self.database,
            number=number,
            recipe=recipe,
            network=network,
            clock=LoopClock(),
            config=config,
            write=lambda level, event, values: None,
        )
        self.context = self.stores.context
        self.succession = Succession(self.stores, lambda agreed, recipe: "")
        self.has_switched = False
        self.succession.on_switch = lambda: setattr(self, "has_switched", True)

    @property
    def chosen(self):
        found = self.context.lineage.chosen()
        return found and found[0]

    def notice(self, code=succession.NOTICE):
        found = self.context.log.notices.get(code)
        return f"{found.message}; {found.fix}" if found else ""


def meet(folder, recipe, records, check, *, config=None, peer_runs=None):
    """A member that runs `recipe` meets a peer that passes on `records`, whether they are valid or not."""

    async def program():
        network = MemoryNetwork(0)
        peer = Member(folder, network, 0, peer_runs or recipe)
        member = Member(folder, network, 1, recipe, config)
        for number, signed in enumerate(records):
            stand_in = SimpleNamespace(recipe=SLOWER, id=bytes([number]) * 32, signed=signed)
            peer.context.lineage.links[bytes([number])] = stand_in  # pyright: ignore[reportArgumentType]
        for each in (peer, member):
            await each.context.transport.start()
        await member.context.transport.join(list(peer.context.transport.addresses()))
        running = asyncio.create_task(member.succession.run())
        try:
            await check(member, peer)
            assert not running.done()
        finally:
            running.cancel()
            await asyncio.gather(running, return_exceptions=True)
            peer.database.close()
            member.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())


def test_a_member_that_was_away_goes_to_the_last_successor_within_a_minute(tmp_path):
    last = successor_of(SLOWER, sampling={"group_size": 4})

    async def check(member, peer):
        assert (await fetch_lineage(member.context.transport, peer.context.me, PUBLIC))[0] == last, "for an old invite"
        await asyncio.sleep(60)
        assert member.has_switched and member.chosen == last
        assert member.context.lineage.agreed() == PUBLIC
        assert [link.recipe for link in member.context.lineage.path_to(last.swarm_id)] == [SLOWER, last]

    meet(tmp_path, PUBLIC, [sign(PUBLIC, SLOWER, FOUNDER), sign(SLOWER, last, FOUNDER)], check, peer_runs=last)


@pytest.mark.parametrize(
    "signed, error, cause",
    [
        (sign(PUBLIC, SLOWER, factories.identity(0)), BadSignature, "not the founder"),
        (sign(PUBLIC, successor_of(PUBLIC, TRAINED, model={"hash": "a" * 64}), FOUNDER), BadRecord, "another model"),
        (sign(PUBLIC, successor_of(PUBLIC, model={"files": "a" * 64}), FOUNDER), BadRecord, "tokenizer"),
        (sign(PUBLIC, successor_of(PUBLIC, learner={"founder": LEARNERS[0].peer_id}), FOUNDER), BadRecord, "founder"),
        (sign(PUBLIC, successor_of(PUBLIC, parent={"generation": 900}), FOUNDER), BadRecord, "does not name its parent"),
        (sign(FRIENDS, successor_of(FRIENDS), FOUNDER), BadRecord, "another swarm"),
    ],
    ids=["key", "architecture", "tokenizer", "founder", "generation", "lineage"],
)  # fmt: skip
def test_a_false_successor_is_refused_and_its_sender_blamed(tmp_path, signed, error, cause):
    with pytest.raises(error, match=cause):
        read_successor(signed, PUBLIC)

    async def check(member, peer):
        await asyncio.sleep(10)
        assert not member.has_switched and not member.context.lineage.links and not member.context.pause.current
        assert member.context.log.faults.of(peer.context.me)

    meet(tmp_path, PUBLIC, [signed], check)


@pytest.mark.parametrize("runs", [PUBLIC, FASTER])
def test_two_successors_of_one_swarm_are_named_until_the_next_one_settles_it(tmp_path, runs):
    settled = successor_of(SLOWER)

    async def check(member, peer):
        await asyncio.sleep(10)
        assert not member.has_switched and "more than once" in member.notice()
        member.context.lineage.add(read_successor(sign(SLOWER, settled, FOUNDER), PUBLIC))
        await asyncio.sleep(10)
        assert member.has_switched and member.chosen == settled

    meet(tmp_path, runs, [sign(PUBLIC, each, FOUNDER) for each in (SLOWER, FASTER)], check)


@pytest.mark.parametrize("recipe, follow", [(FRIENDS, True), (PUBLIC, False)])
def test_among_friends_and_where_following_is_off_the_owner_is_shown_the_command(tmp_path, recipe, follow):
    offered = successor_of(recipe, learner={"learning_rate": 1e-4})

    async def check(member, peer):
        await asyncio.sleep(60)
        assert not member.has_switched and not member.context.pause.current
        assert f"recipe follow {offered.swarm_id.hex()[:8]}" in member.notice() and "0.0001" in member.notice()
        Lineage(recipe, member.context.home).choose(offered.swarm_id, by_owner=True)
        await asyncio.sleep(5)
        assert member.has_switched

    meet(
        tmp_path, recipe, [sign(recipe, offered, FOUNDER)], check, config=NodeConfig(swarm=SwarmSection(follow=follow))
    )


def test_a_node_pauses_and_says_why_where_a_successor_takes_more(tmp_path):
    async def check(member, peer):
        member.succession.needs_consent = lambda agreed, recipe: "it takes more than you agreed to"
        await asyncio.sleep(600)
        assert not member.has_switched and member.context.pause.reason == "successor"
        assert "more than you agreed to" in member.notice() and "recipe follow" in member.notice()

    meet(tmp_path, PUBLIC, [sign(PUBLIC, SLOWER, FOUNDER)], check)


def test_a_successor_that_did_not_start_is_tried_again_later(tmp_path):
    async def check(member, peer):
        member.succession.failure = StartFailure(SLOWER.swarm_id, "no peer has version 5")
        await asyncio.sleep(succession.RETRY_S / 2)
        assert not member.has_switched and member.context.pause.current and "no peer has version 5" in member.notice()
        await asyncio.sleep(succession.RETRY_S)
        assert member.has_switched

    meet(tmp_path, PUBLIC, [sign(PUBLIC, SLOWER, FOUNDER)], check)


def test_a_successor_for_a_newer_release_pauses_the_node(tmp_path):
    async def check(member, peer):
        await asyncio.sleep(10)
        assert member.context.pause.current and "needs p2prl 9.0.0" in member.notice()
        assert not member.context.log.faults.of(peer.context.me)

    meet(tmp_path, PUBLIC, [sign(PUBLIC, text_of(SLOWER).replace('"0.3.0"', '"9.0.0"'), FOUNDER)], check)


def test_a_learner_is_a_worker_until_its_owner_agrees_to_new_code(tmp_path):
    coded = successor_of(PUBLIC, reward={"file": "r.py", "hash": "c" * 64, "functions": ["f"]})
    lineage = Lineage(PUBLIC, Home.locate(tmp_path / "1"))
    lineage.add(read_successor(sign(PUBLIC, coded, FOUNDER, LEARNERS), PUBLIC))
    lineage.choose(coded.swarm_id, by_owner=False)

    async def check(member, peer):
        await asyncio.sleep(10)
        assert not member.context.can_learn and not member.has_switched
        assert "only a worker" in member.notice(succession.CODE_NOTICE)
        consent.decide(member.context.home, coded.reward.hash, True)
        await asyncio.sleep(5)
        assert member.has_switched

    meet(tmp_path, coded, [], check)


def test_more_resources_and_running_completions_need_consent():
    def plan(memory, disk=1e9):
        return SimpleNamespace(engine_memory=SimpleNamespace(total=memory), disk_bytes=disk, daily_download_bytes=0)

    assert extra_demands(PUBLIC, plan(2e9), SLOWER, plan(3e9)) == ""
    assert "6.0 GB of memory to generate instead of 2.0 GB" in extra_demands(PUBLIC, plan(2e9), SLOWER, plan(6e9))
    programs = successor_of(PUBLIC, environment={"params": {"grader": "python_tests"}})
    assert "as programs" in extra_demands(PUBLIC, None, programs, None)


@pytest.mark.parametrize("number, keeps", [(1, True), (2, False)])
def test_only_workers_give_up_the_weights_of_earlier_swarms(tmp_path, number, keeps):
    home = Home.locate(tmp_path).of(PUBLIC.swarm_id)
    home.create()
    lineage = Lineage(PUBLIC, home)
    lineage.add(read_successor(sign(PUBLIC, SLOWER, FOUNDER, LEARNERS), PUBLIC))
    lineage.choose(SLOWER.swarm_id, by_owner=False)
    delete_earlier_weights(SLOWER, home, factories.identity(number).peer_id)
    assert home.states.exists() == keeps


def test_a_newcomer_joins_the_long_chain_of_a_successor_by_its_milestones(memory_path):
    async def program():
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        swarm.recipe = successor_of(swarm.recipe, Version(0, 37, swarm.base.hash))
        swarm.learner = swarm.node(2)
        newcomer = swarm.node(1)
        await swarm.connect(newcomer)
        await lengthen(swarm.learner, LENGTH + 37)
        await until_it_follows(newcomer, swarm.learner)
        assert old_steps(newcomer)[:4] == [37, 38, 64, 128], "the base, and the first version after it"
        swarm.close()

    virtual(program)
