"""Simulated friends, one of whom computes wrong gradients or none."""

import asyncio

import pytest

from p2prl.learner.committee import shared_step
from p2prl.learner.committee.leader import NOTICE, OWN_NOTICE
from tests.sim.programs import health, scenario, versions_in
from tests.sim.scenarios import OwnFault, Pace, Rest
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(speeds=(1.3, 1.1, 1.2), lot_group_s=2.0, step_s=0.2, generate_s=2.0)
ALONE_S = 9.4


def swarm_with(fault, num_nodes=3, num_learners=0):
    return scenario(num_nodes, num_learners, PACE, events=(fault,), groups_per_step=6, group_size=16)


def told(swarm):
    return {node for node in swarm.lives if OWN_NOTICE in health(swarm, node)}


def num_spoiled(versions):
    return sum("wrong_gradients" in each.manifest.metrics for each in versions)


def test_a_faulty_member_spoils_no_version_is_told_and_returns_after_its_repair():
    async def program(swarm):
        assert await swarm.until(lambda: swarm.chain() and told(swarm) == {2}, 120, 2.0)
        assert "--role rollout" in health(swarm, 2)[OWN_NOTICE]
        await swarm.suffer(Rest(0, 0, 40))
        assert swarm.leader() == 1 and NOTICE in health(swarm, 1)
        assert await swarm.until(lambda: not swarm.chain()[-1].manifest.strikes, 250, 2.0)
        assert swarm.now > 170 and not num_spoiled(swarm.chain())
        assert not any(health(swarm, node) for node in swarm.lives)

    play(swarm_with(OwnFault(0, 2, 170, "gradient")), program)


@pytest.mark.parametrize("breaks_at", [0, 50])
def test_a_faulty_leader_is_told_and_gives_way_to_the_members_that_it_accused(monkeypatch, breaks_at):
    async def program(swarm):
        assert await swarm.until(lambda: swarm.chain() and swarm.chain()[-1].node != 0, 250, 2.0)
        made = await versions_in(swarm, 60)
        assert told(swarm) == {0} and 0 < num_spoiled(swarm.chain()) <= 12 and not num_spoiled(made)
        assert {*made[-1].manifest.strikes} == {swarm.places[0].peer}
        assert len({part.member for part in made[-1].manifest.parts}) == 2

    monkeypatch.setattr(shared_step, "SAMPLE_EVERY", 4)
    play(swarm_with(OwnFault(breaks_at, 0, 1e4, "gradient")), program)


def test_a_faulty_leader_of_a_public_swarm_is_told_but_its_members_cannot_depose_it():
    async def program(swarm):
        assert await swarm.until(lambda: swarm.chain() and 0 in told(swarm), 150, 2.0)
        assert {each.node for each in await versions_in(swarm, 30)} == {0}

    play(swarm_with(OwnFault(0, 0, 1e4, "gradient"), num_learners=3), program)


def test_of_two_friends_both_are_told_and_the_barred_one_leads_only_while_it_is_alone():
    async def program(swarm):
        assert await swarm.until(lambda: swarm.chain() and told(swarm) == {1}, 150, 2.0)
        assert "the leader's too" in health(swarm, 0)[NOTICE]
        await swarm.suffer(Rest(0, 0, 40))
        assert swarm.chain()[-1].node == 1
        assert (await versions_in(swarm, 50))[-1].node == 0

    play(swarm_with(OwnFault(0, 1, 1e4, "gradient"), 2), program)


@pytest.mark.parametrize("kind", ["memory", "nan"])
def test_a_member_without_gradients_leaves_the_leader_its_pace_and_is_not_accused(kind):
    async def program(swarm):
        await asyncio.sleep(40)
        assert sum(len(each.groups) for each in await versions_in(swarm, 200)) >= 0.9 * 6 * 200 / ALONE_S
        assert not any(each.manifest.strikes for each in swarm.chain())

    play(swarm_with(OwnFault(40, 1, 1e4, kind), 2), program)
