"""A swarm heals as soon as an outage is over, and nobody is blamed for it."""

import asyncio

import pytest
from msgspec.structs import replace

from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.core.lineage import UnreadableSuccessor
from p2prl.errors import Unreachable
from p2prl.node.status.peer_rows import peer_rows
from p2prl.peers import lineage_exchange
from p2prl.peers.loop import SEARCH_S
from p2prl.versions.sync import follower
from tests.sim.memory_transport import Link
from tests.sim.scenarios import BadDisk, Continue, Cut, Join, Learning, Pace, Scenario, Sleep
from tests.sim.swarm import Swarm, play

PACE = Pace(step_s=4.0, generate_s=4.0)
SMALL = Scenario(2, 1e4, 1, pace=PACE, learning=Learning(groups_per_step=4), num_learners=1, polls_rarely=True)


async def catches_up(swarm: Swarm, node: int, within_s: float) -> bool:
    step = swarm.best().head.step
    return await swarm.until(lambda: swarm.lives[node].stores.versions.head.step >= step, within_s)


def has_barred(swarm: Swarm) -> bool:
    return any(line.event.startswith("nobody can get") for line in swarm.recorder.lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    "fault", [Cut(0, (1,), 75.0), Cut(0, (1,), 100.0, one_way=True), BadDisk(0, 1, 100.0)], ids=str
)
def test_a_nodes_own_outage_is_not_its_leaders_fault(fault: Cut | BadDisk) -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(25)
        stores = swarm.lives[1].stores
        assert await swarm.until(lambda: stores.leadership.newest != stores.versions.head, 60, 0.01)
        await swarm.suffer(fault)
        assert await catches_up(swarm, 1, 70 if isinstance(fault, BadDisk) else 20)
        assert not has_barred(swarm)

    play(SMALL, program)


def test_a_bar_on_the_leader_ends_when_its_versions_can_be_had_again() -> None:
    """Two nodes reach each other and hear the leader, but can't call it. A leader that withholds looks the same."""

    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(25)
        await swarm.suffer(Cut(0, (1, 2), 100.0, one_way=True))
        assert has_barred(swarm)
        assert await catches_up(swarm, 1, 40)
        since = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(since).keys() == {0, 1, 2}, 60)

    play(replace(SMALL, num_nodes=3), program)


@pytest.mark.slow
@pytest.mark.parametrize("num_learners", [0, 2], ids=["friends", "founder"])
def test_two_nodes_that_found_each_other_keep_looking_for_the_swarm(num_learners: int) -> None:
    """Two machines of one house start again after a power cut, 20 s before their router."""

    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(15)
        outage = asyncio.create_task(swarm.suffer(Cut(0, (2, 3), 20.0)))
        for number in (2, 3):
            await swarm.kill(number)
        for number in (2, 3):
            swarm.start(number)
        await outage
        assert await swarm.lives[2].context.transport.peers() == {swarm.places[3].peer}
        await asyncio.sleep(SEARCH_S + 1)
        assert len(await swarm.lives[2].context.transport.peers()) == 3

    play(replace(SMALL, num_nodes=4, num_learners=num_learners, num_bootstraps=2), program)


@pytest.mark.slow
def test_a_standby_that_joins_a_thinned_chain_refuses_no_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Announcements reach it before the first lease does."""
    monkeypatch.setattr(follower, "MAX_WHOLE", 10)
    for module in ("versions.store", "versions.sync.follower"):
        monkeypatch.setattr(f"p2prl.{module}.SETTLED", 4)
    monkeypatch.setattr("p2prl.versions.chain.publish_plan.KEYFRAME_EVERY", 4)

    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: swarm.best().head.step >= 50, 200)
        swarm.start(1)
        began, node = swarm.now, swarm.lives[1].context.transport._inner
        hear = node._hear
        node._hear = lambda *message: swarm.now - began > 6 and hear(*message)
        await asyncio.sleep(14)
        assert swarm.lives[1].stores.versions.head.step > 50
        assert swarm.lives[1].stores.groups.refused_here == {}

    learning = Learning(groups_per_step=2, max_in_flight=4, max_age=8)
    pace = Pace(step_s=0.5, generate_s=0.1)
    play(Scenario(2, 1e3, 1, events=(Join(900, 1),), pace=pace, learning=learning, num_learners=2), program)


def test_groups_that_grew_too_old_leave_the_standbys_store() -> None:
    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: swarm.best().head.step >= 5, 100)
        leader, standby = swarm.lives[swarm.leader()], swarm.lives[1 - swarm.leader()]
        swarm.world.network.partition([swarm.places[2].peer], [leader.context.me], one_way=True)
        leader.loops.exchange._digests.due = list  # so that the worker's groups reach the standby alone
        assert await swarm.until(
            lambda: any(not row.own and row.worker != leader.context.me for row in standby.stores.groups.to_train()), 60
        )
        await swarm.kill(2)
        step = swarm.best().head.step
        await swarm.until(lambda: swarm.best().head.step >= step + 12, 100)
        assert swarm.places[2].peer not in {row.worker for row in standby.stores.groups.to_train()}

    learning = Learning(groups_per_step=2, max_in_flight=4, max_age=4)
    play(replace(SMALL, num_nodes=3, num_learners=2, pace=Pace(step_s=1.0), learning=learning), program)


@pytest.mark.slow
def test_forced_sharing_waits_for_a_member_that_loads_versions_slowly(monkeypatch: pytest.MonkeyPatch) -> None:
    async def program(swarm: Swarm) -> None:
        late = swarm.places[2].peer
        assert await swarm.until(
            lambda: any(late in {part.member for part in each.manifest.parts} for each in swarm.chain()), 40
        )

    monkeypatch.setenv(FORCE_SHARING, "1")
    pace = Pace(step_s=0.1, lot_group_s=0.05, generate_s=0.1, follow_s=0.02, speeds=(4.0, 2.0, 1.0))
    learning = Learning(groups_per_step=4, max_in_flight=8, committee=3)
    slow = {2: replace(pace, follow_s=1.5)}
    play(Scenario(3, 1e3, 1, pace=pace, learning=learning, paces=slow, links={2: Link(0.1)}), program)


def test_the_status_shows_a_peer_that_is_left_with_a_relayed_connection() -> None:
    async def program(swarm: Swarm) -> None:
        node = swarm.lives[0]
        assert await swarm.until(lambda: node.status().swarm.peers_alive == 1, 30)
        assert node.status().swarm.peers_relayed == 0
        swarm.world.network.networks[swarm.places[1].peer] = ""
        assert node.status().swarm.peers_relayed == 1
        assert [row.path for row in peer_rows(node.stores)] == ["relay"]

    play(SMALL, program)


async def continue_without(swarm: Swarm, node: int) -> None:
    await asyncio.sleep(30)
    await swarm.kill(node)
    await swarm.suffer(Continue(0))
    await asyncio.sleep(30)


def test_a_returning_member_finds_the_successor_although_the_first_replies_are_lost(monkeypatch) -> None:
    async def lose_reply(*arguments):
        raise Unreachable("no reply")
        yield

    async def program(swarm: Swarm) -> None:
        await continue_without(swarm, 1)
        with monkeypatch.context() as patch:
            patch.setattr(lineage_exchange, "_request", lose_reply)
            swarm.start(1)
            await asyncio.sleep(10)
        assert await swarm.until(lambda: 1 in swarm.lives and swarm.lives[1].context.swarm == swarm.swarm_id, 30)

    play(SMALL, program)


def test_a_returning_member_gets_the_successors_that_it_missed_from_a_worker() -> None:
    async def program(swarm: Swarm) -> None:
        await continue_without(swarm, 2)
        await swarm.suffer(Continue(0))
        await asyncio.sleep(30)
        await swarm.kill(0)
        head = swarm.lives[1].stores.versions.head
        assert swarm.lives[1].context.recipe.parent.generation == 2 and head.term
        swarm.start(2)
        assert await swarm.until(lambda: 2 in swarm.lives and swarm.lives[2].stores.versions.head == head, 120)

    play(replace(SMALL, num_nodes=3, num_learners=1), program)


def test_a_returning_member_is_told_to_update_for_a_successor_that_it_cannot_read(monkeypatch) -> None:
    def refuse(*arguments):
        raise UnreadableSuccessor("it needs p2prl 9.0.0")

    async def program(swarm: Swarm) -> None:
        await continue_without(swarm, 1)
        monkeypatch.setattr(lineage_exchange, "read_successor", refuse)
        swarm.start(1)
        await asyncio.sleep(10)
        notices = swarm.lives[1].context.log.notices
        assert "9.0.0" in notices["successor"].message and "wrong_network" not in notices

    play(SMALL, program)


def test_a_sleep_during_a_ping_is_not_taken_for_a_wrong_clock() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(20)
        transport = swarm.lives[1].context.transport
        call = transport.call
        answered = asyncio.Event()

        async def with_slow_reply(peer, method, *args, **options):
            reply = await call(peer, method, *args, **options)
            if method == "ping":
                answered.set()
                await asyncio.sleep(0.1)
            return reply

        transport.call = with_slow_reply
        await answered.wait()
        await swarm.suffer(Sleep(0.0, 1, 20.0))
        await asyncio.sleep(10)
        assert not [line.event for line in swarm.recorder.lines if "clock" in line.event]

    play(SMALL, program)
