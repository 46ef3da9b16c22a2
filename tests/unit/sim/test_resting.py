"""Volunteers of a simulated public swarm rest while they are not needed, and come back when they are."""

import asyncio
from datetime import UTC, datetime

import pytest
from msgspec.structs import replace

from p2prl.allocation.bottleneck import FINISHED
from p2prl.allocation.shifts import MIN_ON_DUTY
from p2prl.cli.render import status_text
from p2prl.leadership import duty
from p2prl.node.public.public_page import nodes_of
from p2prl.node.public.swarm_news import ask_for_pace
from p2prl.node.status.peer_rows import peer_rows
from tests.sim.programs import health, roll_back, scenario, versions_in
from tests.sim.scenarios import Continue, Pace
from tests.sim.swarm import founder_of, play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=10.0, generate_s=2.0)


def crowd(pace=PACE, **values):
    return scenario(9, 1, pace, groups_per_step=4, committee=1, num_bootstraps=1, **values)


def resting(swarm):
    return {node: life for node, life in swarm.lives.items() if life.context.pause.is_resting}


async def told_to_newcomers(swarm):
    """Return what node 1 says of the need for help when somebody joins, and in its status or public page."""
    member = swarm.lives[1]
    _, phrase = await ask_for_pace(swarm.lives[2].context.transport, member.context.me, member.context.swarm)
    return phrase, nodes_of(member.status(), []).need or member.status().training.advice


def test_a_node_that_is_not_needed_unloads_follows_nothing_says_so_and_is_called_back():
    async def program(swarm):
        assert await swarm.until(lambda: len(resting(swarm)) == 8 - MIN_ON_DUTY, 900, 5.0)
        await asyncio.sleep(35)
        node, life = list(resting(swarm).items())[-1]
        head = life.stores.versions.head
        assert len(await versions_in(swarm, 60)) >= 5 and life.stores.versions.head == head and not life.engine.alive
        assert "resting (the swarm has enough computers" in status_text(life.status(), datetime.now(UTC))
        assert not health(swarm, node) and not life.stores.groups.outbox.counts.too_old
        assert life.context.me in {row.peer_id for row in peer_rows(swarm.lives[0].stores) if row.is_unneeded}
        sleepers = resting(swarm).keys()
        for other in swarm.lives.keys() - {0, *sleepers}:
            await swarm.kill(other)
        left_at = swarm.now
        assert await swarm.until(lambda: sleepers <= swarm.trained_by(left_at).keys(), 240, 5.0)
        assert not any(health(swarm, each) for each in swarm.lives)

    play(crowd(), program)


@pytest.mark.parametrize("engine_start_s", [2.0, 120.0])
def test_a_successor_wakes_nobody(engine_start_s):
    async def program(swarm):
        assert await swarm.until(lambda: len(resting(swarm)) == 8 - MIN_ON_DUTY, 900, 5.0)
        sleepers = resting(swarm).keys()
        await swarm.happen(Continue(0.0))
        began_at = swarm.now
        assert not await swarm.until(
            lambda: any(swarm.lives[each].engine.alive for each in sleepers & swarm.lives.keys()),
            2 * engine_start_s + 100,
        )
        assert all(life.context.recipe.is_successor for life in swarm.lives.values())
        assert resting(swarm).keys() == sleepers and len(swarm.trained_by(began_at + 30)) >= MIN_ON_DUTY

    play(crowd(replace(PACE, engine_start_s=engine_start_s)), program)


def test_a_resting_node_says_that_the_founder_is_away_and_gets_the_last_version_of_the_run():
    async def program(swarm):
        assert await swarm.until(lambda: resting(swarm), 300, 5.0)
        life = [*resting(swarm).values()][-1]
        await swarm.kill(0)
        await asyncio.sleep(60)
        assert "no leader (the last leader, node 0," in status_text(life.status(), datetime.now(UTC))
        assert await told_to_newcomers(swarm) == ("nobody trains the model now, so your node will wait", "")
        swarm.start(0)
        assert await swarm.until(
            lambda: all(each.stores.versions.is_finished for each in swarm.lives.values()), 600, 5.0
        )
        assert await told_to_newcomers(swarm) == (FINISHED, "")

    play(crowd(knows_workers=False, last_version=12), program)


def test_nobody_rests_under_a_leader_that_does_not_know_the_call():
    async def program(swarm):
        await asyncio.sleep(3 * duty.ASK_S)
        assert all(life.stores.groups.outbox.counts.groups for life in swarm.lives.values()) and not resting(swarm)

    play(crowd(knows_workers=False, lets_rest=False), program)


def test_a_resting_node_that_the_founder_names_as_a_learner_wakes_and_takes_over():
    async def program(swarm):
        assert await swarm.until(lambda: resting(swarm), 300, 5.0)
        node = [*resting(swarm)][-1]
        swarm.name_learner(node)
        assert await swarm.until(lambda: swarm.lives[node].stores.leadership.stands_by(), 120, 2.0)
        await asyncio.sleep(30)
        await swarm.kill(0)
        assert await swarm.until(lambda: swarm.chain()[-1].node == node, 120, 2.0)

    play(crowd(knows_workers=False), program)


def test_the_list_of_helpers_reaches_workers_whose_neighbours_are_all_workers():
    async def program(swarm):
        await asyncio.sleep(120)
        founder = swarm.lives[0].context
        founder.helpers.sign(founder_of(swarm.scenario.seed), founder.unix(), accept=[swarm.places[8].peer])
        assert await swarm.until(lambda: all(life.context.helpers.accepted for life in swarm.lives.values()), 60)

    play(crowd(), program)


def test_a_resting_node_notes_how_far_the_run_is_ahead_also_after_a_rollback():
    async def program(swarm):
        leader = swarm.lives[0].stores.versions
        assert await swarm.until(lambda: leader.head.step, 300)
        early = leader.head_id
        assert await swarm.until(lambda: resting(swarm), 900, 5.0)
        life = [*resting(swarm).values()][-1]
        life.context.pause.pause("")  # This keeps the leader from calling it.
        table = life.stores.versions.table
        for _ in range(2):
            await asyncio.sleep(90)
            assert leader.head.step - 2 <= table.missed_step() <= leader.head.step
            assert not leader.table.missed_step()
            roll_back(swarm, early)
        for other in swarm.lives.keys() - {0}:
            swarm.lives[other].context.pause.pause("")
        life.context.pause.resume()
        assert await swarm.until(lambda: not table.missed_step(), 300, 5.0)

    play(crowd(), program)
