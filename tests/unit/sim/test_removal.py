"""The owner of a swarm among friends, node 0, removes members and takes versions back."""

import asyncio
import shutil
import time

import pytest

from p2prl.core.members import Members
from p2prl.node.status.peer_rows import peer_rows
from p2prl.operations.members.removal import Removal, go_back, remove_members
from p2prl.peers.ownership import settle_owner
from p2prl.records import Roster
from tests.sim import swarm as simulator
from tests.sim.programs import scenario
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.unit.sim.test_revocation import after_versions, notices

pytestmark = pytest.mark.slow


def play(program, **values):
    learning = Learning(groups_per_step=8, max_in_flight=8, **values)
    pace = Pace(step_s=5.0, generate_s=2.0)
    simulator.play(Scenario(5, 1e5, 1, pace=pace, learning=learning, polls_rarely=True), program)


async def revoke(swarm, keep, remove=()):
    keep, remove = (tuple(swarm.places[number].peer for number in each) for each in (keep, remove))
    remove_members(swarm.places[0].home, swarm.world.recipe, Removal(keep=keep, remove=remove))
    await asyncio.sleep(6)


async def shared_version(swarm, *numbers):
    """Return the id of a version that is made from now on, once all these nodes have it on their chains."""
    first, *others = (swarm.lives[number].stores.versions for number in numbers)
    began = swarm.now

    def is_shared():
        published = swarm.recorder.published.get(first.head_id)
        return published and published.at > began and all(each.head_id == first.head_id for each in others)

    assert await swarm.until(is_shared, 300)
    return first.head_id


def test_only_confirmed_members_go_on_also_if_they_were_away_and_the_owner_is():
    async def program(swarm):
        before = await shared_version(swarm, 0, 1, 2, 3, 4)
        await after_versions(swarm, 2)
        await swarm.kill(2)
        assert len(swarm.members_at(0).known()) == 4
        await revoke(swarm, keep=(1, 2), remove=(3,))  # node 4 stands for another key with the old invite
        await revoke(swarm, keep=(1, 2))
        await swarm.kill(0)
        swarm.start(2)
        await asyncio.sleep(30)
        after = await shared_version(swarm, 1, 2)
        await asyncio.sleep(30)
        assert swarm.lives[2].stores.versions.tree.is_on_chain(after, before)
        for number in (3, 4):
            assert after not in swarm.lives[number].stores.versions.tree
            assert swarm.members_at(number).ticket.number == 1
            assert "not_member" in notices(swarm.lives[number])
        assert swarm.lives[1].stores.peers.others() == [swarm.places[2].peer]
        assert "not_member" not in notices(swarm.lives[1]) | notices(swarm.lives[2])

        swarm.invite(3)
        swarm.invite(4)
        await asyncio.sleep(30)
        last = await shared_version(swarm, 1, 2, 4)
        assert last not in swarm.lives[3].stores.versions.tree
        assert "not_member" in notices(swarm.lives[3]) and "not_member" not in notices(swarm.lives[4])

    play(program)


def test_who_joins_by_the_recipe_and_an_address_is_asked_for_the_invite():
    async def program(swarm):
        await swarm.kill(4)
        place = swarm.places[4]
        shutil.rmtree(place.home.members.parent)
        settle_owner(place.home, swarm.world.recipe, place.identity)
        swarm.start(4)
        await asyncio.sleep(20)
        head = await shared_version(swarm, 0, 1, 2, 3)
        assert head not in swarm.lives[4].stores.versions.tree
        assert [number for number, life in swarm.lives.items() if "not_member" in notices(life)] == [4]
        assert [number for number, life in swarm.lives.items() if "current invite" in str(life.fatal)] == [4]

    play(program)


def test_the_owner_removes_the_leader_and_all_return_to_a_good_version():
    async def program(swarm):
        await after_versions(swarm, 2)
        await swarm.kill(0)
        await after_versions(swarm, 3)
        leader = swarm.leader()
        swarm.start(0)
        good = await shared_version(swarm, 0, 1, 2, 3, 4)
        rosters = swarm.lives[leader].context.rosters
        rosters.newest = Roster(2**53, (), all_learn=True)  # its versions claim to follow every future rollback
        await after_versions(swarm, 6)
        bad = await shared_version(swarm, 0, 1, 2, 3, 4)
        away, *present = {1, 2, 3, 4} - {leader}
        await swarm.kill(away)
        go_back(swarm.places[0].home, swarm.world.recipe, good)
        await revoke(swarm, keep=(away, *present), remove=(leader,))
        await shared_version(swarm, 0, *present)
        swarm.start(away)
        head = await shared_version(swarm, 0, away, *present)
        tree = swarm.lives[away].stores.versions.tree
        assert tree.is_on_chain(head, good) and bad not in tree.ancestors(head)
        assert head not in swarm.lives[leader].stores.versions.tree
        assert not {"going_back", "roster_ends", "no_roster"} & notices(swarm.lives[0]).keys()

    play(program)


def test_an_owner_that_restores_a_backup_and_removes_another_readmits_nobody(tmp_path):
    async def program(swarm):
        await shared_version(swarm, 0, 1, 2, 3)
        state = swarm.places[0].home.state
        await swarm.stop(0)
        shutil.copytree(state, tmp_path / "backup")
        swarm.start(0)
        await revoke(swarm, keep=(1, 2), remove=(3,))
        assert await swarm.until(lambda: swarm.members_at(1).removed, 60)
        for number in (0, 1, 2):
            await swarm.stop(number)
        shutil.copytree(tmp_path / "backup", state, dirs_exist_ok=True)
        owner = Members(swarm.places[0].home, swarm.world.recipe.root_id)
        peers = [place.peer for place in swarm.places]
        owner.replace_secret(swarm.places[0].identity, time.time() + 60, keep=peers[1::2], remove=[peers[2]])
        swarm.start(0)
        assert await swarm.until(lambda: swarm.members_at(3).ticket == owner.ticket, 60)
        swarm.start(1)
        after = await shared_version(swarm, 0, 1)
        assert swarm.members_at(1).removed == {*peers[2:]} and after not in swarm.lives[3].stores.versions.tree
        assert "members_merged" in notices(swarm.lives[0])

    simulator.play(scenario(4), program)


@pytest.mark.parametrize("is_named", [True, False])
@pytest.mark.parametrize("leader", [0, 1])
def test_nothing_that_a_removed_member_has_sent_is_trained_on(is_named, leader):
    async def program(swarm):
        removed = swarm.places[2].peer
        life = swarm.lives[leader]

        def is_in_step_and_waiting():
            num_waiting = sum(row.worker == removed for row in life.stores.groups.to_train())
            return life.context.measures.step_began_at is not None and num_waiting >= 6

        assert await swarm.until(lambda: len(swarm.members_at(0).known()) == 2 and is_in_step_and_waiting(), 200, 0.5)
        removal = Removal(keep=(swarm.places[1].peer,), remove=(removed,) * is_named)
        remove_members(swarm.places[0].home, swarm.world.recipe, removal)
        assert await swarm.until(lambda: life.context.members.confirmed > {swarm.places[0].peer}, 10, 0.1)
        since = swarm.now
        rows = peer_rows(life.stores)
        assert [(row.peer_id, row.is_absent) for row in rows if row.is_removed] == [(removed, True)]
        await asyncio.sleep(90)
        later = [each for each in swarm.recorder.published.values() if each.at > since and each.node != 2]
        assert len(later) > 3 and removed not in {group.worker for each in later for group in each.groups}

    pace = Pace(step_s=10.0, generate_s=1.0)
    simulator.play(scenario(3, 0, pace, groups_per_step=4, scorers=(leader,)), program)


def test_a_removed_worker_is_not_told_to_wait_for_a_learner():
    async def program(swarm):
        await shared_version(swarm, 0, 1, 2, 3, 4)
        await revoke(swarm, keep=(1, 2, 3), remove=(4,))
        await asyncio.sleep(90)
        assert "not_member" in notices(swarm.lives[4]) and "no_learner" not in notices(swarm.lives[4])

    play(program, scorers=(0, 1))
