"""The founder of a simulated swarm signs lists on a second computer, which lacks the latest ones."""

import asyncio
import shutil

import pytest

from p2prl.core.helper_list import Helpers
from p2prl.core.roster import Rosters
from p2prl.leadership.make_roster import make_roster
from p2prl.runtime.paths import Home
from tests.sim.programs import scenario
from tests.sim.scenarios import Pace
from tests.sim.swarm import founder_of, play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=10.0, generate_s=5.0)


def faults(swarm):
    lives = swarm.lives.values()
    return [life.context.log.faults.of(other.context.me) for life in lives for other in lives]


@pytest.mark.parametrize("behind_s", [0, 3600])
def test_all_nodes_keep_the_revoked_helpers_of_both_lists(behind_s):
    async def program(swarm):
        context, founder = swarm.lives[0].context, founder_of(swarm.scenario.seed)
        first, second, third = (swarm.places[number].peer for number in (1, 2, 3))
        context.helpers.sign(founder, context.unix(), accept=[first, second])
        laptop = Helpers(context.recipe, Home.locate(swarm.world.folder / "laptop"))
        laptop.take(context.helpers.signed)
        await asyncio.sleep(30)
        context.helpers.sign(founder, context.unix(), accept=[third], revoke=[first])
        await asyncio.sleep(30)
        laptop.sign(founder, context.unix() - behind_s, revoke=[second])
        assert Helpers(context.recipe, swarm.lives[3].context.home).take(laptop.signed)  # as `swarm roster FILE` does
        assert await swarm.until(
            lambda: all(life.context.helpers.accepted == {third} for life in swarm.lives.values()), 60
        )
        assert Helpers(context.recipe, context.home).accepted == {third}
        context.helpers.sign(founder, context.unix(), accept=[first])
        assert await swarm.until(
            lambda: all(life.context.helpers.accepted == {first, third} for life in swarm.lives.values()), 60
        )
        assert not any(faults(swarm))

    play(scenario(4, 1, PACE, groups_per_step=2, num_bootstraps=1), program)


def test_the_founders_node_keeps_a_revocation_that_a_newer_roster_overlooks():
    async def program(swarm):
        context, founder = swarm.lives[0].context, founder_of(swarm.scenario.seed)
        founder.save(context.home.founder)
        revoked, added = swarm.places[1].peer, swarm.places[2].peer
        laptop = Rosters(context.recipe, shutil.copy(context.home.roster, swarm.world.folder / "roster"), context.clock)
        context.rosters.sign(make_roster(context.rosters.newest, context.unix(), revoke=[revoked]), founder)
        await asyncio.sleep(30)
        for _ in range(2):
            laptop.sign(make_roster(laptop.newest, context.unix(), until=context.unix() + 1e6, add=[added]), founder)
        swarm.lives[2].context.rosters.take(laptop.signed)
        await asyncio.sleep(60)
        for life in swarm.lives.values():
            assert {*life.context.rosters.learners()} == {context.me, added}

    play(scenario(3, 2, PACE, groups_per_step=2, num_bootstraps=1), program)
