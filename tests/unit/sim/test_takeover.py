"""The owner of a swarm among friends, node 0, returns to a run that has gone on without it."""

import asyncio

import pytest

from p2prl.core.lineage import read_successor
from p2prl.core.members import Members, Ticket
from p2prl.operations.members.removal import Removal, remove_members
from tests.sim import swarm as simulator
from tests.sim.programs import health, scenario
from tests.successors import sign, successor_of

pytestmark = pytest.mark.slow


def continue_at(swarm, number, *, takes_over=False, max_age=50):
    context = swarm.lives[number].context
    recipe = successor_of(context.recipe, learner={"max_age": max_age})
    link = read_successor(sign(context.recipe, recipe, context.identity, takes_over=takes_over), context.recipe)
    context.lineage.add(link)
    return recipe.swarm_id


def members_in(swarm, number):
    return Members(swarm.places[number].home, swarm.world.recipe.root_id)


async def moves_to(swarm, number, successor):
    return await swarm.until(lambda: number in swarm.lives and swarm.lives[number].context.swarm == successor, 120)


@pytest.mark.parametrize("deed", ["nothing", "removes", "continues"])
def test_an_owner_who_returns_after_a_takeover_is_told_and_so_is_whoever_follows_it(deed):
    async def program(swarm):
        owner, heir, follower, sleeper = (place.peer for place in swarm.places)
        assert await swarm.until(lambda: all(len(swarm.members_at(each).known()) >= 2 for each in range(4)), 100)
        await asyncio.sleep(10)
        await swarm.stop(0)
        await swarm.stop(3)
        taken = continue_at(swarm, 1, takes_over=True)
        assert await swarm.until(lambda: taken.hex()[:8] in str(health(swarm, 2)), 120)
        members_in(swarm, 1).found(swarm.places[1].identity, 2e9, b"", keep=(follower, sleeper), remove=(owner,))
        members_in(swarm, 2).accept(Ticket(heir))
        for number in (1, 2):
            swarm.lives[number].context.lineage.choose(taken, by_owner=True)
            assert await moves_to(swarm, number, taken)
        later = continue_at(swarm, 1, max_age=60)
        assert await moves_to(swarm, 2, later)

        swarm.start(0)
        await asyncio.sleep(60)
        assert "has taken this run over" in health(swarm, 0)["successor"] and "node 2" in health(swarm, 0)["successor"]
        assert set(swarm.lives[0].context.lineage.links) == {taken}  # It learns nothing of what came later.
        if deed == "removes":
            remove_members(swarm.places[0].home, swarm.world.recipe, Removal(keep=(sleeper,), remove=(heir, follower)))
        elif deed == "continues":
            continue_at(swarm, 0, max_age=70)
        await asyncio.sleep(10)
        swarm.start(3)
        await asyncio.sleep(70)
        assert "the swarm's owner" in health(swarm, 3)["successor"] and swarm.members_at(3).owner == owner
        assert ("successor" in health(swarm, 0)) == (deed != "removes")
        assert all("successor" not in health(swarm, number) for number in (1, 2))

    simulator.play(scenario(4), program)


def test_an_owner_follows_its_own_successor_that_only_its_friends_still_have():
    async def program(swarm):
        await asyncio.sleep(20)
        context = swarm.lives[0].context
        await swarm.stop(0)
        recipe = successor_of(context.recipe, learner={"max_age": 50})
        swarm.lives[1].context.lineage.add(
            read_successor(sign(context.recipe, recipe, context.identity), context.recipe)
        )
        assert await moves_to(swarm, 1, recipe.swarm_id)
        swarm.start(0)
        assert await moves_to(swarm, 0, recipe.swarm_id)

    simulator.play(scenario(2), program)
