"""Who leads after ordinary mishaps, and with which optimiser."""

import asyncio
from itertools import groupby, pairwise

import pytest
from msgspec.structs import replace

from p2prl.leadership import heirs
from p2prl.learner.handover import Handover, Readiness
from p2prl.learner.standby import COPY_AFTER
from p2prl.runtime import codec
from tests.sim.memory_transport import Link
from tests.sim.programs import PACE, health, scenario, versions_in
from tests.sim.scenarios import Crash, Join, Pace, Rest
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
FAST = replace(PACE, speeds=(1.0, 0.25), lot_group_s=1.0)
SLOW = replace(FAST, step_s=20.0)


@pytest.fixture(autouse=True)
def short_wait(monkeypatch):
    monkeypatch.setattr(heirs, "STEADY_S", 30.0)


def terms(swarm):
    """Return the first version of each leader's turn."""
    return [next(turn) for _, turn in groupby(swarm.chain(), lambda each: each.node)]


def lost_optimiser_steps(version):
    return version.manifest.version.step - version.manifest.metrics["optimiser_steps"]


@pytest.mark.parametrize(
    ("mishap", "values"),
    [
        (Rest(40.0, 0, 20.0), {}),
        (Crash(40.0, 0, 20.0), {"num_learners": 2, "pace": replace(FAST, memory_states=0)}),
        (Rest(60.0, 0, 20.0), {"groups_per_step": 8}),
        (Rest(40.0, 0, 20.0), {"committee": 1}),
    ],
    ids=["pause", "restart", "larger batch", "no committee"],
)
def test_the_fastest_learner_leads_again_with_a_recent_optimiser(mishap, values):
    async def program(swarm):
        assert await swarm.until(lambda: len(terms(swarm)) == 3, 300, 5.0)
        await asyncio.sleep(45)
        first, second, third = terms(swarm)
        assert (first.node, second.node, third.node) == (0, 1, 0)
        assert lost_optimiser_steps(third) <= lost_optimiser_steps(second) + COPY_AFTER
        assert not swarm.recorder.faults

    play(scenario(2, paces={1: SLOW}, events=(mishap,), **{"pace": FAST} | values), program)


@pytest.mark.parametrize(("step_s", "leaders"), [(4.0, [0, 2]), (20.0, [0, 2, 0])], ids=["true", "false"])
def test_a_newcomer_that_announces_a_high_speed_keeps_the_lead_only_if_it_has_it(step_s, leaders):
    async def program(swarm):
        await asyncio.sleep(110 * len(leaders))
        assert [each.node for each in terms(swarm)] == leaders

    pace = replace(PACE, step_s=10.0, speeds=(1.0, 0.5, 100.0))
    paces = {1: replace(pace, step_s=20.0), 2: replace(pace, step_s=step_s)}
    # Shared steps would state these tiny speeds in whole tokens a second, so that rounding would decide.
    play(scenario(3, pace=pace, paces=paces, events=(Join(20.0, 2),), committee=1), program)


def test_a_fast_learner_with_too_few_steps_for_a_measurement_gets_a_trial():
    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.chain(), 100)
        await swarm.happen(Rest(0.0, 0, 20.0))
        assert await swarm.until(lambda: [each.node for each in terms(swarm)] == [0, 1, 0], 300, 5.0)
        assert terms(swarm)[1].manifest.version.step <= heirs.MIN_STEPS

    play(scenario(2, pace=FAST, paces={1: SLOW}), program)


def test_handovers_to_a_friend_who_pauses_cost_no_versions_although_the_optimiser_is_slow_to_copy(monkeypatch):
    """A lone step takes the founder 30 s and the friend 15 s. A copy of the optimiser takes 80 s."""

    async def program(swarm):
        for _ in range(2):
            await asyncio.sleep(240)
            await swarm.suffer(Rest(0, 1, 60))
        assert max(after.at - before.at for before, after in pairwise(swarm.chain())) < 60
        return len(swarm.chain()), len(terms(swarm))

    monkeypatch.setattr("p2prl.network.metered_transport.MeteredTransport.up_item_bytes", lambda transport: 2**14)
    pace = replace(PACE, speeds=(1.0, 2.0), step_s=0.2, lot_group_s=7.5, state_bytes=2**19, has_large_checkpoints=True)
    links = dict.fromkeys((0, 1), Link(up=6 * 2**19 / 80))
    sharing = {"groups_per_step": 4, "group_size": 16}
    friends = scenario(2, pace=pace, links=links, events=(Join(20, 1),), **sharing)
    num_versions, num_turns = play(friends, program)
    monkeypatch.setattr(heirs, "MIN_GAIN", 1e9)
    num_without, _ = play(friends, program)
    assert num_turns > 3 and num_versions >= 0.95 * num_without


def test_the_leader_goes_on_if_the_heir_does_not_load_its_version(monkeypatch):
    async def fail(handover, peer, body):
        return codec.encode(Readiness(has_trainer=True))

    async def program(swarm):
        assert await swarm.until(lambda: "can't take the lead" in str(swarm.recorder.warnings), 200)
        assert sum(len(each.groups) for each in await versions_in(swarm, 30)) >= 8 and len(terms(swarm)) == 1

    monkeypatch.setattr(Handover, "_on_offer", fail)
    play(scenario(2, pace=replace(FAST, speeds=(1.0, 4.0)), events=(Join(20.0, 1),)), program)


def test_a_member_that_is_barred_for_false_gradients_does_not_take_the_lead():
    async def program(swarm):
        assert await swarm.until(lambda: "false_gradients" in health(swarm, 2), 200)
        await swarm.suffer(Rest(0, 0, 15.0))
        assert swarm.leader() == 2

    pace = Pace(speeds=(1.0, 0.6, 0.3), lot_group_s=2.0, liars=(1,))
    play(scenario(3, 3, pace, committee=3, groups_per_step=8), program)


def test_a_committees_standby_has_the_optimiser_after_many_pauses():
    async def program(swarm):
        await asyncio.sleep(30)
        for _ in range(6):
            await swarm.suffer(Rest(0, 1, 10.0))
            await asyncio.sleep(45)
        await swarm.kill(0)
        assert lost_optimiser_steps((await versions_in(swarm, 40))[0]) <= 6

    play(scenario(2, pace=Pace(speeds=(1.0, 0.6), lot_group_s=5.0)), program)
