"""A helper may compute gradients and nothing else, and only the founder makes one.

The numbers are those of the attacks in README.md.
"""

import asyncio
import errno
import os
from collections import Counter

import pytest
from msgspec.structs import replace

from p2prl.core import helper_list
from p2prl.core.helper_list import SignedList
from p2prl.errors import PeerError, StoreError
from p2prl.leadership import duty
from p2prl.learner.committee.checks import BARRED_AT
from p2prl.learner.committee.leader import NOTICE
from p2prl.node.status.helper_rows import helpers_report
from p2prl.records import HelperList, VoteRequest, list_mark
from p2prl.runtime import codec
from tests.attacks.siege import Siege, besieged, trains_on
from tests.sim.life import identity_of
from tests.sim.programs import health, scenario, versions_in
from tests.sim.scenarios import Continue, Pace
from tests.sim.swarm import founder_of, play

pytestmark = pytest.mark.slow
PACE = Pace(speeds=(1.0,), lot_group_s=2.0, step_s=0.2, generate_s=1.0)


async def make_helper(siege: Siege, number: int):
    helper = siege.life(number)
    helper.context.pause.limit({"helper": "yes"})
    siege.life(0).context.helpers.sign(siege.founder, siege.clock.unix(), accept=[helper.context.me])
    await siege.until(lambda: helper.stores.leadership.is_in_committee(helper.context.me), 90)
    return helper


@besieged()
async def test_57_a_helper_can_neither_publish_nor_lead_nor_vote(siege: Siege) -> None:
    helper = await make_helper(siege, 4)
    me = helper.context.me
    evil = siege.publish_alone(helper)
    await siege.claim(helper)
    assert siege.are_on(evil, siege.lives[:4]) == 0
    versions = helper.stores.versions
    request = helper.context.sign_record(VoteRequest(versions.head.term + 1, me, (me,), versions.head, 10**6))
    with pytest.raises(PeerError):
        await helper.context.transport.call(siege.places[0].peer, "vote", request)
    await siege.kill(siege.leader())
    await trains_on(siege)
    head = siege.leader().stores.versions.manifest(siege.leader().stores.versions.head_id)
    assert head.learner != me and me not in map(codec.signer_of, siege.leader().stores.leadership.votes)
    await siege.kill(siege.leader())
    await asyncio.sleep(30)
    assert siege.leader() is None


def swarm_with_helpers(pace=PACE, num_learners=1):
    return scenario(5, num_learners, pace, groups_per_step=8, group_size=16, scorers=(0, 1)[:num_learners])


def offer(swarm, nodes):
    for node in nodes:
        swarm.lives[node].context.pause.limit({"helper": "yes"})


def sign(swarm, accept=(), revoke=()):
    accepted, revoked = ([swarm.places[node].peer for node in nodes] for nodes in (accept, revoke))
    home = swarm.lives[min(swarm.lives)].context
    home.helpers.sign(founder_of(swarm.scenario.seed), home.unix(), accepted, revoked)


def members_of(swarm, versions):
    members = {part.member for each in versions for part in each.manifest.parts}
    return {place.number for place in swarm.places if place.peer in members}


@pytest.mark.parametrize("has_arrived", [False, True])
def test_the_gradient_of_a_helper_that_is_revoked_in_a_step_is_not_used(has_arrived):
    async def program(swarm):
        helper = swarm.places[2].peer

        def is_in_step():
            gathering = swarm.lives[0].loops.learner._shared._open
            if not gathering or gathering.round.is_over:
                return False
            return helper in (
                {part.member for part in gathering.added.values()} if has_arrived else gathering.round.units
            )

        offer(swarm, (2, 3))
        sign(swarm, accept=(2, 3))
        assert await swarm.until(lambda: members_of(swarm, swarm.chain()[-1:]) >= {2, 3}, 400, 1.0)
        assert await swarm.until(is_in_step, 200, 0.05)
        sign(swarm, revoke=(2,))
        assert members_of(swarm, await versions_in(swarm, 60)) == {0, 3}

    # Members of one speed would finish together, and the step would end as soon as the helper's gradient is there.
    play(swarm_with_helpers(replace(PACE, speeds=(1.0, 1.0, 1.1, 0.9, 1.0))), program)


def test_58_a_helper_that_forges_is_barred_until_it_is_revoked_under_any_roster_leader_and_recipe():
    async def program(swarm):
        offer(swarm, (2, 3))
        sign(swarm, accept=(2, 3))
        forger = swarm.places[3].peer
        assert await swarm.until(lambda: NOTICE in health(swarm, swarm.leader() or 0), 900, 2.0)
        await versions_in(swarm, 60)
        assert {row.peer_id: row.state for row in helpers_report(swarm.lives[0].stores).helpers}[forger] == "barred"
        assert all(row.is_offering for row in helpers_report(swarm.lives[2].stores).helpers), "none is away"
        swarm.name_learner(1)
        await versions_in(swarm, 60)
        await swarm.kill(swarm.leader())
        later = await versions_in(swarm, 150)
        assert Counter(later[-1].manifest.strikes) == {forger: BARRED_AT}
        assert 2 in members_of(swarm, later) and 3 not in members_of(swarm, swarm.chain())
        assert swarm.lives[3].status().given.helper == "barred"
        await swarm.suffer(Continue(0))
        await asyncio.sleep(150)
        assert swarm.lives[swarm.leader()].context.recipe.is_successor
        later = await versions_in(swarm, 100)
        assert Counter(later[-1].manifest.strikes) == {forger: BARRED_AT} and 3 not in members_of(swarm, later)
        sign(swarm, revoke=(3,))
        assert not (await versions_in(swarm, 60))[-1].manifest.strikes and NOTICE not in health(swarm, swarm.leader())
        assert swarm.lives[3].status().given.helper == "revoked"

    play(swarm_with_helpers(replace(PACE, liars=(3,)), num_learners=2), program)


def test_59_gradients_come_only_from_a_volunteer_who_offers_them_while_the_founder_accepts_it():
    async def program(swarm):
        offer(swarm, (1, 2, 3))
        sign(swarm, accept=(1, 2, 4))
        intruder = swarm.lives[3].context
        own_list = HelperList(2**50, (intruder.me,))
        signed = codec.sign_record(own_list, intruder.identity, intruder.recipe.root_id)
        intruder.helpers._merge(SignedList(list_mark(own_list.number, codec.signed_id(signed)), own_list, signed))
        assert members_of(swarm, await versions_in(swarm, 120)) == {0, 1, 2}
        assert swarm.lives[0].context.log.faults.of(intruder.me) and not swarm.lives[1].context.may_score
        before = swarm.lives[0].context.helpers.signed
        sign(swarm, revoke=(1,))
        assert not swarm.lives[0].context.helpers.take(before)
        swarm.lives[2].context.pause.limit({"helper": "no"})
        await asyncio.sleep(45)
        assert members_of(swarm, await versions_in(swarm, 30)) <= {0}
        assert not swarm.lives[1].learner.alive and not swarm.lives[2].learner.alive

    play(swarm_with_helpers(), program)


def test_60_keys_that_wait_for_a_call_and_do_nothing_keep_no_newcomer_from_being_proven():
    async def program(swarm):
        async def ask_for_ever(number):
            transport = swarm.world.network.transport(flood[number])
            await transport.start()
            await transport.join([swarm.places[0].address])
            while True:
                await transport.call(swarm.places[0].peer, duty.METHOD, codec.encode(duty.DutyRequest(True, False)))
                await asyncio.sleep(duty.ASK_S)

        await swarm.kill(1)
        assert await swarm.until(lambda: swarm.leader() == 0, 30)
        flood = [identity_of(77, number).peer_id for number in range(100)]
        swarm.world.network.networks |= dict.fromkeys(flood, "203.0.113.0/24")
        async with asyncio.TaskGroup() as tasks:
            asking = [tasks.create_task(ask_for_ever(number)) for number in range(len(flood))]
            await asyncio.sleep(60)
            swarm.start(1)
            trust = swarm.lives[0].context.trust
            assert await swarm.until(lambda: not trust.standing(swarm.places[1].peer).is_new, 400, 5.0)
            for task in asking:
                task.cancel()

    play(scenario(2, 1, groups_per_step=8, is_dictated=True, group_size=8, knows_workers=False), program)


def test_a_leader_with_a_full_disk_obeys_a_revocation_and_no_loop_fails(monkeypatch):
    async def program(swarm):
        sign(swarm, accept=(2,))
        founder = swarm.lives[1].context
        assert await swarm.until(lambda: founder.helpers.number, 60)
        monkeypatch.setattr(helper_list, "replace_file", on_full_disk)
        with pytest.raises(StoreError):
            founder.helpers.sign(founder_of(swarm.scenario.seed), founder.unix(), revoke=founder.helpers.accepted)
        assert await swarm.until(lambda: not any(life.context.helpers.accepted for life in swarm.lives.values()), 60)
        assert not any(health(swarm, node) for node in swarm.lives)

    def on_full_disk(path, data):
        raise StoreError(os.strerror(errno.ENOSPC))

    play(swarm_with_helpers(), program)
