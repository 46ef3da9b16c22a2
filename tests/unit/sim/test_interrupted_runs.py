"""Swarms with reward code or successors, through a restart, a sleep, a fork of the lineage and a selective worker."""

import asyncio
import shutil

import pytest
from msgspec.structs import replace

from p2prl.core.lineage import read_successor
from tests.sim.scenarios import BadJudge, Crash, Sleep
from tests.sim.swarm import founder_of, play
from tests.successors import sign, successor_of
from tests.unit.sim.test_judges import scenario

pytestmark = pytest.mark.slow


def changed(plain, **learning):
    return replace(plain, learning=replace(plain.learning, **learning))


def test_no_group_is_lost_while_the_only_learner_that_scores_restarts():
    async def program(swarm):
        await asyncio.sleep(180)
        assert await swarm.until(lambda: swarm.trained_by(180), 60)
        assert await swarm.until(lambda: len(swarm.trained_by(180)) == 3, 60)
        assert not swarm.recorder.lost and not swarm.recorder.faults

    play(replace(scenario(3, 8), events=(BadJudge(0.0, 1e4, call_s=2.0), Crash(60.0, 0, 120.0))), program)


def test_a_laptop_that_slept_while_it_generated_is_trained_on_again():
    async def program(swarm):
        await asyncio.sleep(60)
        assert await swarm.until(lambda: swarm.lives[1].loops.rollout._generating, 60)
        await swarm.suffer(Sleep(0.0, 1, 400.0))
        woke_at = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(woke_at)[1], 120)
        assert not swarm.recorder.faults and {each.reason for each in swarm.recorder.lost} <= {"too_old"}

    play(changed(scenario(2, 8, is_dictated=True), max_age=16), program)


def test_a_worker_that_sends_only_groups_with_varied_rewards_wins_no_share():
    async def program(swarm):
        groups = swarm.lives[3].stores.groups
        made = groups.add_own
        groups.add_own = lambda group, signed=b"": made(group, signed) if group.has_advantage else None
        await asyncio.sleep(150)
        trained = swarm.trained_by(30.0)
        assert 0 < trained[3] <= 1.3 * max(trained[1], trained[2]) + 4

    plain = changed(scenario(4, 8, step_s=5.0, screening=4), scorers=(), max_in_flight=8)
    play(replace(plain, pace=replace(plain.pace, generate_s=2.0)), program)


def test_rival_successors_are_named_until_the_next_one_and_replays_change_nothing():
    async def program(swarm):
        def continue_at(number, learning_rate):
            context = swarm.lives[number].context
            versions = swarm.lives[number].stores.versions
            shutil.copyfile(versions.state_path(versions.head), swarm.world.folder / versions.head.hash.hex())
            recipe = successor_of(context.recipe, versions.head, learner={"learning_rate": learning_rate})
            link = read_successor(sign(context.recipe, recipe, founder_of(1), context.rosters.newest.learners), recipe)
            context.lineage.add(link)
            return link

        def follow(*links):
            return [life.context.swarm for life in swarm.lives.values()] == [link.swarm for link in links]

        def name_the_fork():
            return all("more than once" in str(life.status().health) for life in swarm.lives.values())

        await asyncio.sleep(30)
        mend = swarm._wall({swarm.places[0].peer, swarm.places[2].peer})
        rivals = continue_at(0, 1e-4), continue_at(1, 2e-4)
        assert await swarm.until(lambda: follow(*rivals, *rivals), 90)
        mend()
        assert await swarm.until(name_the_fork, 180, 2.0)
        assert await swarm.until(lambda: swarm.lives[0].stores.versions.head.step > rivals[0].recipe.start.step, 180)
        last = continue_at(0, 3e-4)
        assert await swarm.until(lambda: follow(*[last] * 4), 180)
        for life in swarm.lives.values():
            for link in rivals:
                life.loops.succession.exchange._add(link.signed)
        await asyncio.sleep(30)
        assert follow(*[last] * 4) and swarm.lives[3].stores.versions.head.step > last.recipe.start.step

    play(changed(scenario(4, 4, num_learners=2, step_s=4.0), scorers=()), program)
