"""Friends are online at different hours, and their owner, node 0, removes members or changes the recipe meanwhile."""

import asyncio
import re

import pytest
from msgspec.structs import replace

from p2prl.core.lineage import read_successor
from p2prl.evaluation.best import find_best
from p2prl.operations.members.removal import go_back, plan_removal, readmit, remove_members
from p2prl.versions.dropped import DAY_S, read_dropped
from tests.sim import swarm as simulator
from tests.sim.programs import PACE, health, scenario
from tests.sim.scenarios import Continue, Cut, Join
from tests.successors import sign, successor_of

pytestmark = pytest.mark.slow
FAST = replace(PACE, step_s=2.5)


def play(num_nodes, program, pace=PACE, **values):
    simulator.play(scenario(num_nodes, 0, pace, **values), program)


def chain(swarm, number):
    return swarm.recorder.ancestry(swarm.lives[number].stores.versions.head_id)


def revoke(swarm, number):
    removal = plan_removal(swarm.members_at(0).known(), [f"node {number}"], ())
    remove_members(swarm.places[0].home, swarm.world.recipe, removal)


async def alone(swarm, numbers, seconds):
    """Let only these nodes run for a while, and return the first one's chain."""
    for number in swarm.lives.keys() - set(numbers):
        await swarm.stop(number)
    for number in numbers:
        swarm.start(number)
    await asyncio.sleep(seconds)
    return chain(swarm, numbers[0])


async def unite(swarm, *numbers):
    """Wait until these nodes share a new version."""
    since = swarm.now
    for number in numbers:
        swarm.start(number)

    def shared():
        return set.intersection(*(set(chain(swarm, number)) for number in numbers))

    assert await swarm.until(lambda: any(swarm.recorder.published[name].at > since for name in shared()), 200, 2)
    await asyncio.sleep(10)


def test_friends_who_take_turns_are_warned_and_the_loser_keeps_its_last_version_for_a_week():
    async def program(swarm):
        await alone(swarm, [0, 1], 30)
        evening = await alone(swarm, [1], 130)
        await alone(swarm, [0], 70)
        assert "stays online" in health(swarm, 0)["friends_away"]
        await unite(swarm, 0, 1)
        (switch,) = swarm.recorder.switches
        assert evening.keys() <= chain(swarm, 0).keys() and not health(swarm, 1).keys() & {"branch_dropped"}
        await swarm.kill(0)
        await unite(swarm, 0, 1)
        said = health(swarm, 0)
        assert re.search(f"lost {len(switch.lost)} versions.*node 1 trained.*until.*--dropped", said["branch_dropped"])
        assert "friends_away" not in said
        context = swarm.lives[0].context
        for num_days, num_kept in ((7, 1), (8, 0)):
            swarm.lives[0].stores.versions.dropped.expire(context.unix() + num_days * DAY_S)
            assert len(read_dropped(context.home)) == len(list(context.home.dropped.iterdir())) == num_kept

    play(2, program)


@pytest.mark.parametrize("restarts", [False, True])
def test_a_worker_that_stays_online_carries_the_versions_from_friend_to_friend(restarts):
    async def program(swarm):
        await alone(swarm, [0, 1, 2], 30)
        evening = await alone(swarm, [1, 2], 80)
        await alone(swarm, [2], 100)
        if restarts:
            await swarm.stop(2)
        morning = await alone(swarm, [0, 2], 70)
        assert "friends_away" not in health(swarm, 0)
        await unite(swarm, 0, 1, 2)
        assert evening.keys() < morning.keys() < chain(swarm, 1).keys()

    play(3, program, scorers=(0, 1))


@pytest.mark.parametrize("notice", ["branch_dropped", "versions_left_behind"])
def test_a_fast_friend_who_was_cut_off_follows_the_owners_choice_and_is_told_its_cost(notice):
    async def program(swarm):
        good, *_ = await alone(swarm, [0, 1], 30)
        await swarm.happen(Cut(0, (1,), 100))
        await asyncio.sleep(40)
        if notice == "branch_dropped":
            go_back(swarm.places[0].home, swarm.world.recipe, good)
        else:
            await swarm.suffer(Continue(0))
        await asyncio.sleep(55)
        apart = chain(swarm, 1).keys() - swarm.recorder.ancestry(good)
        await asyncio.sleep(60)
        await unite(swarm, 0, 1)
        assert int(re.search(r"lost (\d+) versions", health(swarm, 1)[notice])[1]) >= len(apart) > 10

    play(2, program, paces={1: FAST})


def test_a_friend_who_is_asked_about_the_owners_new_recipe_stays_and_still_hears_of_a_removal():
    async def program(swarm):
        await asyncio.sleep(30)
        swarm.lives[1].loops.succession.needs_consent = lambda *_: "it needs more memory"
        await swarm.suffer(Continue(0))
        await asyncio.sleep(40)
        assert [life.context.recipe.is_successor for life in swarm.lives.values()] == [True, False, True]
        assert "more memory" in health(swarm, 1)["successor"] and swarm.lives[1].context.pause.reason
        revoke(swarm, 2)
        assert await swarm.until(lambda: swarm.members_at(1).removed == {swarm.places[2].peer}, 60)

    play(3, program)


@pytest.mark.parametrize("owner_sleeps", [False, True])
def test_a_friend_who_missed_the_removal_does_not_bring_the_removed_nodes_model_back(owner_sleeps):
    async def program(swarm):
        await alone(swarm, [0, 1, 2], 30)
        await swarm.stop(1)
        revoke(swarm, 2)
        own = await alone(swarm, [0, 2], 50)
        theirs = await alone(swarm, [2, 1] if owner_sleeps else [2], 100)
        assert len(theirs) > len(own)
        await unite(swarm, 0, 1)
        assert own.keys() <= chain(swarm, 1).keys()

    play(3, program)


@pytest.mark.parametrize("removed_by", ["this release", "0.6.0"])
def test_a_readmitted_faster_member_gives_up_its_own_branch(removed_by):
    async def program(swarm):
        await asyncio.sleep(30)
        revoke(swarm, 1)
        if removed_by == "0.6.0":
            swarm.lives[0].context.home.members.with_suffix(".unpinned").unlink()
        own = await alone(swarm, [0, 1], 100)
        assert len(chain(swarm, 1)) > len(own)
        readmit(swarm.places[0].home, swarm.world.recipe, ["node 1"])
        await unite(swarm, 0, 1)
        assert own.keys() <= chain(swarm, 1).keys() and "owner chose" in health(swarm, 1)["branch_dropped"]

    play(2, program, paces={1: FAST})


def test_an_owner_who_was_away_pins_only_after_catching_up():
    async def program(swarm):
        await alone(swarm, [0, 1, 2], 30)
        theirs = await alone(swarm, [1], 130)
        revoke(swarm, 2)
        await alone(swarm, [0], 50)
        assert "node 1 may have versions" in health(swarm, 0)["removal_unpinned"]
        await unite(swarm, 0, 1)
        assert await swarm.until(lambda: swarm.lives[1].context.rosters.newest, 30)
        await unite(swarm, 0, 1)
        assert theirs.keys() <= chain(swarm, 0).keys() and "removal_unpinned" not in health(swarm, 0)

    play(3, program)


@pytest.mark.parametrize("choice", ["own", "theirs"])
def test_before_the_pin_the_owner_chooses_between_its_versions_and_the_removed_nodes(choice):
    async def program(swarm):
        await alone(swarm, [0, 1, 2], 30)
        await alone(swarm, [2], 150)
        revoke(swarm, 2)
        theirs = await alone(swarm, [1, 2], 40)
        own = await alone(swarm, [0], 50)
        assert own.keys() <= (await alone(swarm, [0, 1], 60)).keys()
        their_id = bytes.fromhex(health(swarm, 0)["removal_unpinned"].split()[-1])
        go_back(swarm.places[0].home, swarm.world.recipe, their_id if choice == "theirs" else next(iter(own)))
        await unite(swarm, 0, 1)
        assert (theirs if choice == "theirs" else own).keys() <= chain(swarm, 0).keys()
        assert "removal_unpinned" not in health(swarm, 0)

    play(3, program)


def test_a_pin_keeps_the_best_version_and_a_newcomer_joins_after_it():
    async def program(swarm):
        states = swarm.lives[0].context.home.states
        assert await swarm.until(lambda: find_best(states), 200)
        await asyncio.sleep(12)
        best = find_best(states)
        revoke(swarm, 1)
        await asyncio.sleep(20)
        assert swarm.lives[0].context.rosters.newest and find_best(states).version == best.version
        swarm.invite(2)
        await unite(swarm, 0, 2)
        assert "going_back" not in health(swarm, 2)

    play(3, program, eval_prompts=8, eval_every=16, events=(Join(1e4, 2),))


def test_a_swarm_that_shares_its_steps_goes_on_after_two_removals_in_a_row():
    async def program(swarm):
        assert await swarm.until(lambda: any(each.manifest.parts for each in swarm.chain()), 200)
        await swarm.stop(1)
        revoke(swarm, 3)
        swarm.invite(5)
        await asyncio.sleep(1)
        revoke(swarm, 4)
        before = await alone(swarm, [2, 0, 3, 4], 8)
        await alone(swarm, [1, 2, 3, 4, 5], 10)
        await unite(swarm, 1, 2)
        later = chain(swarm, 1).keys() - before.keys()
        assert not any(name in swarm.lives[number].stores.versions.tree for name in later for number in (3, 4, 5))

    pace = replace(PACE, speeds=(1.2, *[1.0] * 5), lot_group_s=4.0, step_s=0.2)
    play(6, program, pace, groups_per_step=4, events=(Join(1e4, 5),))


def test_a_founders_new_home_gets_the_finished_model_from_a_worker():
    async def program(swarm):
        finished = await alone(swarm, [1, 0], 70)
        await alone(swarm, [1], 40)
        assert len(finished) == 6 and await alone(swarm, [2, 1], 100) == finished

    play(3, program, scorers=(0, 2), last_version=6, events=(Join(1e4, 2),))


def test_a_friend_is_told_when_the_owners_recipes_pass_its_own_successor_by():
    async def continue_at(swarm, number, max_age):
        context = swarm.lives[number].context
        recipe = successor_of(context.recipe, learner={"max_age": max_age})
        context.lineage.add(read_successor(sign(context.recipe, recipe, context.identity), context.recipe))
        context.lineage.choose(recipe.swarm_id, by_owner=True)
        await asyncio.sleep(40)

    async def program(swarm):
        await asyncio.sleep(10)
        await continue_at(swarm, 1, 50)
        await continue_at(swarm, 0, 60)
        own = chain(swarm, 1)
        sibling = swarm.lives[1].context.home.swarm
        await continue_at(swarm, 0, 70)
        said = health(swarm, 1)["versions_left_behind"]
        assert int(re.search(r"lost (\d+)", said)[1]) >= len(own) > 3 and sibling in said

    play(2, program)
