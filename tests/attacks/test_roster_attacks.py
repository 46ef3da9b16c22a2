"""A stranger, or a thief with a learner's key, can neither change the model of a founder's swarm nor stop it.

The numbers are those of the attacks in README.md.
"""

import asyncio
from pathlib import Path

import msgspec
import pytest

from p2prl.core.roster import mark_of
from p2prl.leadership.store import compressed
from p2prl.records import Lease, Version
from p2prl.runtime import codec
from p2prl.versions.sync.candidates import REPEAT_S
from tests.attacks.siege import TIME_S, Siege, besieged, trains_on


@besieged()
async def test_1_a_version_by_a_stranger_for_which_it_voted_alone_is_refused(siege: Siege) -> None:
    stranger = siege.life(4)
    evil = siege.publish_alone(stranger)
    await siege.claim(stranger)
    honest = siege.lives[:4]
    assert siege.are_on(evil, honest) == 0
    assert all(life.context.log.faults.of(stranger.context.me) for life in honest)
    # The stranger's own node sees that its version does not count.
    await siege.until(lambda: siege.are_on(evil) == 0, 30)


@besieged(learners=())
async def test_without_a_founder_the_same_version_is_believed(siege: Siege) -> None:
    """So the attack is one. Swarms among friends are for friends."""
    evil = siege.publish_alone(siege.life(4))
    await siege.claim(siege.life(4))
    assert siege.are_on(evil) == len(siege.lives)


@pytest.mark.slow
@besieged()
async def test_2_a_learner_whose_time_is_over_stops_and_is_refused(siege: Siege) -> None:
    leader = siege.leader()
    assert leader is not None
    number, other = (0, 1) if leader is siege.life(0) else (1, 0)
    siege.sign(number, revoke=[leader.context.me])
    await siege.until(lambda: siege.life(other).stores.leadership.leads, 20)
    assert not leader.stores.leadership.leads
    await trains_on(siege)
    evil = siege.publish_alone(leader)
    await siege.claim(leader)
    assert siege.are_on(evil, [life for life in siege.lives if life is not leader]) == 0
    await trains_on(siege)


@pytest.mark.slow
@pytest.mark.parametrize("number", [0, 4], ids=["learner", "stranger"])
def test_3_a_huge_term_is_refused_and_the_next_election_works(memory_path: Path, number: int) -> None:
    @besieged()
    async def attack(siege: Siege) -> None:
        liar = siege.life(number)
        for sequence in range(5):
            lease = Lease(2**41, liar.context.me, sequence, Version(2**41, 1, bytes(32)), bytes(range(32)), 900, 10**6)
            await liar.context.transport.publish("lease", liar.context.sign_record(lease))
            await asyncio.sleep(0.2)
        leader = siege.leader()
        assert leader is not None and all(life.stores.leadership.term < 2**20 for life in siege.lives)
        await siege.kill(leader)
        assert await siege.until(siege.leader, 10) < 5
        await trains_on(siege)

    attack(memory_path)


@besieged()
async def test_4_a_learner_that_claims_more_groups_than_a_step_has_is_refused(siege: Siege) -> None:
    leader = siege.leader()
    liar = next(life for life in siege.lives[:2] if life is not leader)
    evil = siege.publish_alone(liar, num_groups=siege.recipe.learner.max_batch + 1)
    await siege.claim(liar)
    assert siege.are_on(evil, [life for life in siege.lives if life is not liar]) == 0


@pytest.mark.slow
@besieged()
async def test_5_sixty_keys_that_refuse_their_votes_delay_no_successor(siege: Siege) -> None:
    for number in range(60):
        await siege.stranger(number)
    await asyncio.sleep(5)
    leader = siege.leader()
    assert leader is not None and len(leader.stores.peers.live()) > 60
    await siege.kill(leader)
    assert await siege.until(siege.leader, 10) < 5
    await trains_on(siege)


@pytest.mark.slow
@besieged()
async def test_6_two_hundred_keys_that_claim_to_lead_change_nothing(siege: Siege) -> None:
    leader = siege.leader()
    for number in range(200):
        key, transport = await siege.stranger(number)
        lease = Lease(9, key.peer_id, 1, siege.life(2).stores.versions.head, bytes(32), 900, 10**6)
        await transport.publish(
            "news", compressed(codec.sign_record(lease, key, swarm := siege.recipe.swarm_id), swarm, key.peer_id)
        )
        await transport.stop()
    assert siege.leader() is leader
    assert {life.stores.leadership.leader for life in siege.lives} == {leader.context.me if leader else ""}
    await trains_on(siege)


@besieged()
async def test_7_recorded_leases_of_a_dead_leader_hold_up_nobody(siege: Siege) -> None:
    recorded: list[bytes] = []
    _, transport = await siege.stranger(1)
    transport.subscribe("lease", lambda publisher, data: recorded.append(data))
    await asyncio.sleep(10)
    leader = siege.leader()
    assert leader is not None and len(recorded) > 8
    await siege.kill(leader)

    async def replay() -> None:
        while True:
            for data in recorded:
                await transport.publish("lease", data)
                await asyncio.sleep(0.1)

    replaying = asyncio.create_task(replay())
    assert await siege.until(siege.leader, 10) < 5
    await siege.kill(siege.life(4))
    newcomer = siege.start(4)  # it remembers no lease
    successor = siege.leader()
    assert successor is not None
    # The next lease for all.
    await siege.until(lambda: newcomer.stores.leadership.leader == successor.context.me, REPEAT_S + 2)
    replaying.cancel()


@besieged()
async def test_8_an_older_roster_changes_nothing(siege: Siege) -> None:
    old = siege.rosters[0]
    siege.sign(revoke=[siege.places[1].peer])
    await siege.until(lambda: all(life.context.rosters.number == 2 for life in siege.lives), 20)
    key, _ = await siege.stranger(1, old, mark=b"\xff" * 40)  # it says that this one is newer
    await siege.until(lambda: siege.life(2).context.log.faults.of(key.peer_id), 20)
    assert all(life.context.rosters.number == 2 for life in siege.lives)
    assert not any(life.context.rosters.may_learn(siege.places[1].peer) for life in siege.lives)


@besieged()
async def test_9_a_forged_roster_is_refused_and_its_sender_blamed(siege: Siege) -> None:
    key = siege.places[4].identity
    assert siege.newest is not None
    forged = msgspec.structs.replace(siege.newest, number=99)
    data = codec.sign_record(forged, key, siege.recipe.swarm_id)
    sender, _ = await siege.stranger(1, data, mark_of(forged, codec.signed_id(data)))
    await siege.until(lambda: all(life.context.log.faults.of(sender.peer_id) for life in siege.lives), 60)
    assert all(life.context.rosters.number == 1 for life in siege.lives)


@pytest.mark.slow
@besieged(num_nodes=7)
async def test_10_one_new_roster_undoes_what_a_stolen_key_did(siege: Siege) -> None:
    """The thief's chain is longer, honest learners went on from it, and its key still votes."""
    leader = siege.leader()
    assert leader is not None
    good = leader.stores.versions.head_id
    thief = next(life for life in siege.lives[:2] if life is not leader)
    thief_number = 0 if thief is siege.life(0) else 1
    evil = siege.publish_alone(thief)
    for _ in range(4):
        evil = siege.publish_alone(thief)
        await siege.claim(thief, 2)
    await siege.until(lambda: siege.are_on(evil) == len(siege.lives), 30)  # it is a learner: all believe it
    honest = [life for life in siege.lives if life is not thief]
    siege.sign(1 - thief_number, add=[siege.places[2].peer], until=siege.clock.unix() + TIME_S)
    await asyncio.sleep(5)

    began = siege.clock.monotonic()
    siege.sign(1 - thief_number, revoke=[thief.context.me], go_on_from=good)
    await siege.until(lambda: not siege.are_on(evil, honest) and siege.are_on(good, honest) == len(honest), 60)
    await trains_on_from(siege, good, honest)
    assert siege.clock.monotonic() - began < 60
    await siege.claim(thief, 5)
    assert not siege.are_on(evil, honest)


async def trains_on_from(siege: Siege, start: bytes, lives: list) -> None:
    def has_successor(life) -> bool:
        versions = life.stores.versions
        return versions.tree.is_on_chain(versions.head_id, start) and versions.head_id != start

    await siege.until(lambda: all(map(has_successor, lives)), 60)
