"""Each node's list of peers, its count of nodes and its headline follow who is there."""

import asyncio

import pytest

from p2prl.leadership.store import NONE_IS_ABLE
from p2prl.node.status.peer_rows import peer_rows
from p2prl.node.status.status_loop import StatusLoop
from p2prl.trust.reputation import short_peer_hash
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import Swarm, play

PACE = Pace(step_s=4.0, generate_s=4.0)
PUBLIC = Scenario(3, 1e4, 1, pace=PACE, learning=Learning(groups_per_step=4), num_learners=1, polls_rarely=True)


def row_of(swarm: Swarm, node: int, at: int):
    rows = peer_rows(swarm.lives[at].stores)
    return next((row for row in rows if row.peer_id == swarm.places[node].peer), None)


async def settle(swarm: Swarm) -> None:
    def is_settled() -> bool:
        counts = [life.status().swarm.num_nodes for life in swarm.lives.values()]
        return swarm.best().head.step >= 3 and counts == [3, 3, 3] and row_of(swarm, 2, at=1) is not None

    assert await swarm.until(is_settled, 120)


async def leave(swarm: Swarm, node: int) -> None:
    await swarm.lives[node].leave()
    swarm.places[node].end_life()


def test_a_worker_that_stops_has_left_at_once_and_is_online_when_it_returns():
    async def program(swarm: Swarm) -> None:
        await settle(swarm)
        await leave(swarm, 2)
        assert [row_of(swarm, 2, at).presence for at in (0, 1)] == ["left", "left"]
        for _ in range(60):
            assert [swarm.lives[at].status().swarm.num_nodes for at in (0, 1)] == [2, 2]
            await asyncio.sleep(1)
        row = row_of(swarm, 2, at=0)
        assert (row.presence, row.path, row.rtt_s, round(row.seen_s / 60)) == ("left", "none", None, 1)
        swarm.start(2)
        assert await swarm.until(lambda: {row_of(swarm, 2, at).presence for at in (0, 1)} == {"online"}, 30)

    play(PUBLIC, program)


@pytest.mark.parametrize(("end", "presence", "within_s"), [(leave, "left", 1), (Swarm.kill, "silent", 45)])
def test_without_its_leader_a_worker_says_so_until_it_is_back(end, presence, within_s):
    async def program(swarm: Swarm) -> None:
        await settle(swarm)
        worker = swarm.lives[1]
        name = swarm.lives[0].context.name
        assert row_of(swarm, 0, at=1).leader and not worker.status().swarm.no_leader
        await end(swarm, 0)
        assert await swarm.until(lambda: row_of(swarm, 0, at=1).presence == presence, within_s)
        status = worker.status()
        assert name in status.swarm.no_leader and "nothing is trained" in status.swarm.no_leader
        assert status.swarm.num_nodes == 2 and not row_of(swarm, 0, at=1).leader
        StatusLoop(worker.stores, worker.loops).warn_if_no_learner()
        assert worker.status().given.use == "unused" and "founder" in worker.context.log.notices[NONE_IS_ABLE].fix
        assert await swarm.until(lambda: worker.status().state.why == status.swarm.no_leader, 120)
        swarm.start(0)
        assert await swarm.until(lambda: row_of(swarm, 0, at=1).leader and not worker.status().swarm.no_leader, 60)

    play(PUBLIC, program)


def test_a_contributor_keeps_its_name_and_its_groups_after_a_restart_of_the_observer():
    async def program(swarm: Swarm) -> None:
        await settle(swarm)
        stores = swarm.lives[0].stores
        name = swarm.lives[2].context.name
        counting = asyncio.create_task(stores.contributors.run())
        assert await swarm.until(lambda: row_of(swarm, 2, at=0).run_groups, 120)
        await leave(swarm, 2)
        await asyncio.sleep(60)
        counting.cancel()
        await asyncio.gather(counting, return_exceptions=True)
        workers = [worker for _, manifest in stores.versions.history() for worker in manifest.workers]
        await swarm.kill(0)
        swarm.start(0)
        row = row_of(swarm, 2, at=0)
        assert (row.name, row.presence, round(row.seen_s / 60)) == (name, "left", 1)
        assert row.run_groups == workers.count(short_peer_hash(row.peer_id))
        assert row.run_share == row.run_groups / len(workers)

    play(PUBLIC, program)
