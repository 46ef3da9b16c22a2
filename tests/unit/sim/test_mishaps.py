"""Committees and public swarms keep their pace through ordinary mishaps. Together these take minutes."""

import asyncio

import pytest
from msgspec.structs import replace

from tests.sim.memory_transport import Link
from tests.sim.programs import health, roll_back, scenario, versions_in
from tests.sim.scenarios import Join, Leave, OwnFault, Pace, Rest, Sleep
from tests.sim.swarm import play

pytestmark = pytest.mark.long
PACE = Pace(speeds=(1.0, 0.6, 0.6), lot_group_s=2.0, step_s=0.3, generate_s=2.0)
ALONE = 30  # groups a minute that node 0 would train on without a committee
PUBLIC = {"groups_per_step": 8, "group_size": 4, "is_dictated": True, "knows_workers": False}


def committee(pace=PACE, **values):
    return scenario(3, 0, pace, **{"groups_per_step": 8, "polls_rarely": False} | values)


async def groups_a_minute(swarm, seconds):
    return sum(len(each.groups) for each in await versions_in(swarm, seconds)) * 60 / seconds


def test_members_that_pause_sleep_fail_slow_down_and_leave_hold_nobody_up():
    async def program(swarm):
        await asyncio.sleep(60)
        faults = (OwnFault(0, 1, 60, kind) for kind in ("memory", "driver", "start"))
        for mishap in (Rest(0, 1, 60), Sleep(0, 2, 60), *faults):
            await swarm.happen(mishap)
            assert await groups_a_minute(swarm, 90) >= 0.75 * ALONE, mishap
        swarm.lives[2].learner._script._pace = replace(PACE, lot_group_s=100.0)
        assert await groups_a_minute(swarm, 120) >= 0.75 * ALONE
        await swarm.happen(Leave(0, 1))
        assert await groups_a_minute(swarm, 120) >= 0.75 * ALONE
        assert "false_gradients" not in swarm.recorder.warnings

    play(committee(), program)


@pytest.mark.parametrize("has_gpu", [False, True])
def test_members_help_and_never_run_reward_code_without_consent(has_gpu):
    async def program(swarm):
        await asyncio.sleep(100)
        assert await groups_a_minute(swarm, 100) > ALONE
        assert not any(swarm.lives[node].environment.num_scored or health(swarm, node) for node in (1, 2))

    pace = replace(PACE, generate_s=0.05, group_s=0.5, has_gpu=has_gpu)
    play(committee(pace, group_size=4, scorers=(0,)), program)


def test_a_member_whose_memory_always_runs_out_loses_its_seat():
    async def program(swarm):
        def has_seat(node):
            return swarm.lives[0].stores.leadership.is_in_committee(swarm.places[node].peer)

        await asyncio.sleep(120)
        (member,) = filter(has_seat, (1, 2))
        await swarm.happen(OwnFault(0, member, 1e4, "memory"))
        assert await swarm.until(lambda: has_seat(3 - member), 400, 5.0)

    play(committee(committee=2, polls_rarely=True), program)


def test_members_on_slow_lines_do_not_slow_the_leader_down():
    async def program(swarm):
        await asyncio.sleep(120)
        assert await groups_a_minute(swarm, 240) >= 0.85 * ALONE

    play(committee(replace(PACE, part_bytes=100_000), links={1: Link(up=5e3), 2: Link(up=5e3)}), program)


def test_newcomers_do_not_slow_a_founder_down():
    async def program(swarm):
        await asyncio.sleep(20)
        before = len(await versions_in(swarm, 60))
        assert len(await versions_in(swarm, 180)) / 3 > 0.7 * before > 0

    joins = tuple(Join(80.0, node) for node in range(1, 5))
    pace = Pace(step_s=10.0, generate_s=4.0)
    play(scenario(5, 1, pace, longest_wait_s=300.0, num_bootstraps=1, events=joins, **PUBLIC), program)


def test_the_leader_fills_in_when_proven_workers_leave_and_newcomers_stay():
    async def program(swarm):
        await asyncio.sleep(300)
        for node in (1, 2):
            assert not swarm.lives[0].context.trust.standing(swarm.places[node].peer).is_new
            await swarm.happen(Leave(0, node))
        assert len(await versions_in(swarm, 360)) >= 15

    joins = (Join(280.0, 3), Join(280.0, 4))
    pace = Pace(step_s=10.0, generate_s=0.1, group_s=0.5)
    play(scenario(5, 1, pace, longest_wait_s=120.0, num_bootstraps=1, events=joins, **PUBLIC), program)


def test_a_worker_follows_a_rollback_to_a_version_from_before_it_joined():
    async def program(swarm):
        await asyncio.sleep(400)
        roll_back(swarm, list(swarm.lives[0].stores.versions.history())[70][0])
        assert await swarm.until(lambda: 25 < swarm.lives[1].stores.versions.head.step < 50, 60)
        # The 70 groups of the abandoned versions wait again, and the worker's may be the last of them.
        assert await swarm.until(lambda: swarm.trained_by(410)[1], 70 * pace.step_s)

    pace = Pace(step_s=3.0, generate_s=0.5, delta_bytes=400, state_bytes=2**16)
    play(scenario(2, 1, pace, groups_per_step=1, max_in_flight=2, events=(Join(360.0, 1),)), program)
