"""Attacks that take patience, throwaway keys or a recording, and a founder's own mistake with rosters.

The numbers are those of the attacks in README.md.
"""

import asyncio
import itertools
import random
import struct
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from p2prl.core.supervisor import end_tasks
from p2prl.environments.messages import scoring_item_of
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.groups.exchange import ANNOUNCE
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.groups.store import header_of
from p2prl.leadership.make_roster import make_roster
from p2prl.leadership.store import EVERYBODY, OLD_LEASE_S
from p2prl.learner.committee.checks import BARRED_AT, REPEAT_WINDOW, GradientChecks
from p2prl.records import Announcement, Completion, Group, Segment, Trajectory, Version
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from tests.sim.life import identity_of
from tests.sim.scenarios import LEADER, Crash, Join, Learning, Pace, Scenario
from tests.sim.scripted_engine import END_ID, ScriptedEngine
from tests.sim.scripted_ports import ScriptedEnvironment
from tests.sim.swarm import LEARNERS_S, Swarm, founder_of, play

SCORER = ScriptedEnvironment(Pace())._scorer
LONGEST = 72  # tokens of a completion
FOUR = Scenario(
    4, 1e4, 1, pace=Pace(step_s=2.0), learning=Learning(groups_per_step=4), num_learners=2, polls_rarely=True
)


def sign_twins(swarm: Swarm, **changes: object) -> tuple[bytes, bytes]:
    """Return a second roster with these changes, and one without that has the greater hash."""
    rosters, now = swarm.lives[0].context.rosters, swarm.world.clock.unix()

    def signed(until: float, **more: object) -> bytes:
        return codec.sign_record(make_roster(rosters.newest, now, until=until, **more), founder_of(1), rosters.swarm)

    first = signed(now + LEARNERS_S, **changes)
    plain = (signed(now + LEARNERS_S + number) for number in itertools.count())
    return first, next(each for each in plain if codec.signed_id(each) > codec.signed_id(first))


def all_have_twins(swarm: Swarm) -> bool:
    return all(life.context.rosters.twins_mark for life in swarm.lives.values())


async def lead_by_node_2(swarm: Swarm) -> list[bytes]:
    """Let node 2 make some versions while the first learners are down. Return all versions by then."""
    await asyncio.sleep(6)
    for number in (0, 1):
        await swarm.kill(number)
    assert await swarm.until(lambda: swarm.chain()[-2].node == 2, 60)
    for number in (0, 1):
        swarm.start(number)
    await asyncio.sleep(8)
    return [version.parent_id for version in swarm.chain()]


def test_50_a_second_roster_of_one_number_loses_no_version() -> None:
    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: len(swarm.chain()) > 3, 60)
        adds, twin = sign_twins(swarm, add=[swarm.places[2].peer])
        swarm.lives[0].context.rosters.take(adds)
        before = await lead_by_node_2(swarm)
        swarm.lives[3].context.rosters.take(twin)
        assert await swarm.until(lambda: all_have_twins(swarm) and len(swarm.chain()) > len(before) + 2, 60)
        assert [version.parent_id for version in swarm.chain()][: len(before)] == before

    play(FOUR, program)


def test_50_a_later_roster_from_a_backup_loses_only_the_versions_of_the_learner_that_it_lacks() -> None:
    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: len(swarm.chain()) > 3, 60)
        rosters = swarm.lives[0].context.rosters
        third = codec.sign_record(replace(rosters.newest, number=3), founder_of(1), rosters.swarm)
        rosters.take(sign_twins(swarm, add=[swarm.places[2].peer])[0])
        await lead_by_node_2(swarm)
        kept = list(itertools.takewhile(lambda version: version.node != 2, swarm.chain()))
        since = swarm.now
        swarm.lives[3].context.rosters.take(third)
        assert await swarm.until(
            lambda: all(each.node != 2 for each in swarm.chain()) and swarm.trained_by(since + 10), 90
        )
        assert swarm.chain()[: len(kept)] == kept

    play(FOUR, program)


def test_51_a_second_roster_of_one_number_undoes_no_revocation() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(10)
        revokes, twin = sign_twins(swarm, revoke=[swarm.places[1].peer])
        swarm.lives[0].context.rosters.take(revokes)
        swarm.lives[3].context.rosters.take(twin)
        assert await swarm.until(lambda: all_have_twins(swarm), 60)
        await swarm.suffer(Crash(0, 3, 1.0))
        assert not any(life.context.rosters.may_learn(swarm.places[1].peer) for life in swarm.lives.values())

    play(FOUR, program)


def junk(template: Group, key: Identity, versions: tuple[Version, ...]) -> Group:
    """Return a group that passes admission: typed completions of the greatest length, stamped with all these versions."""
    index = prompt_index(key.peer_id, versions[0], 0)
    segments = (Segment(0, LONGEST - len(versions) + 1), *(Segment(number, 1) for number in range(1, len(versions))))
    tokens = (template.prompt_ids[-2],) * (LONGEST - 1) + (END_ID,)
    typed = Trajectory(Completion(tokens, struct.pack("<f", -0.1) * LONGEST, segments, "stop"), 0.0)
    group = replace(template, worker=key.peer_id, counter=0, versions=versions, prompt_index=index)
    group = replace(group, prompt_ids=SCORER.prompt(index).token_ids, trajectories=(typed,) * len(group.trajectories))
    rewards = SCORER.check(scoring_item_of(group)).rewards
    return replace(group, trajectories=tuple(replace(typed, reward=reward) for reward in rewards))


async def send(swarm: Swarm, key: Identity, group: Group) -> None:
    """Join with the key, announce the group to node 0, and serve its body."""
    transport = swarm.world.network.transport(key.peer_id)
    signed = codec.sign_record(group, key, swarm.world.recipe.swarm_id)

    async def serve(peer: str, body: bytes) -> AsyncIterator[bytes]:
        yield b"\x01" + signed

    transport.serve_stream("group", serve)
    await transport.start()
    await transport.join([swarm.places[0].address])
    announcement = Announcement(key.peer_id, (header_of(group, codec.signed_id(signed), len(signed)),))
    await transport.call(swarm.places[0].peer, ANNOUNCE, codec.encode(announcement))
    await asyncio.sleep(0.5)
    await transport.stop()


@pytest.mark.parametrize(
    ("num_versions", "for_s"),
    [
        pytest.param(8, 100, marks=pytest.mark.slow),
        *(pytest.param(n, 1500, marks=pytest.mark.long) for n in (1, 8, 64)),
    ],
)
@pytest.mark.timeout(1800)
def test_52_junk_of_throwaway_keys_costs_under_a_tenth_of_the_versions(num_versions: int, for_s: float) -> None:
    async def flood(swarm: Swarm, template: Group) -> None:
        keys = (identity_of(77, number) for number in itertools.count())
        while True:
            versions = tuple(each.manifest.version for each in swarm.chain()[-num_versions:])
            await asyncio.gather(
                *(send(swarm, key, junk(template, key, versions)) for key in itertools.islice(keys, 3))
            )
            await asyncio.sleep(0.5)

    async def versions_per_s(swarm: Swarm, for_s: float) -> float:
        before = swarm.best().head.step
        await asyncio.sleep(for_s)
        return (swarm.best().head.step - before) / for_s

    async def program(swarm: Swarm) -> None:
        await swarm.until(lambda: len(swarm.chain()) > num_versions, 200)
        leader = swarm.lives[0]
        (template,) = leader.stores.groups.load([swarm.chain()[-1].groups[0].id]).values()
        before = await versions_per_s(swarm, 50)
        attack = asyncio.create_task(flood(swarm, template))
        during = await versions_per_s(swarm, for_s)
        await end_tasks([attack])
        print(
            f"{num_versions} versions a group: {during / before:.1%} of the versions; "
            f"{leader.stores.groups.refused_here}"
        )
        # The leader neither holds nor rebuilds 64 versions, so such a group fails its audit under other weights.
        reasons = {"weights_gone"} if num_versions == 64 else {"undrawn", "undrawn_maker"}
        assert leader.stores.groups.refused_here.keys() & reasons
        assert during > 0.9 * before > 0.7 / pace.step_s and not swarm.trained_by()[-1]
        assert "junk_groups" in leader.context.log.notices

    pace = Pace(step_s=1.0, generate_s=0.1)
    learning = Learning(
        group_size=4, groups_per_step=8, max_in_flight=24, max_new_tokens=LONGEST, max_age=256, is_dictated=True
    )
    play(Scenario(1, 1e4, 1, pace=pace, learning=learning, num_learners=1), program)


@pytest.mark.slow
def test_53_weights_that_answer_the_public_held_out_prompts_alone_are_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    public = {SCORER.prompt(HELD_OUT_FROM + number).token_ids for number in range(16)}
    generate = ScriptedEngine.generate
    begins = 16  # by then each learner was drawn to score a version, and has a private score to compare with

    def crammed(engine: ScriptedEngine, prompts, num_answers, *args, **options):
        drawn = generate(engine, prompts, num_answers, *args, **options)
        for place, prompt in enumerate(prompts):
            if engine.version.term == 1 and engine.version.step >= begins and tuple(prompt) not in public:
                drawn.completions[place] = [Completion((END_ID,), bytes(4), (Segment(0, 1),), "stop")] * num_answers
        return drawn

    async def program(swarm: Swarm) -> None:
        assert await swarm.until(lambda: "stopped_learner" in swarm.lives[3].context.log.notices, 150)
        assert await swarm.until(lambda: all(each.manifest.version.term > 1 for each in swarm.chain()[begins:]), 60)

    monkeypatch.setattr(ScriptedEngine, "generate", crammed)
    play(replace(FOUR, num_learners=3, learning=Learning(groups_per_step=4, eval_prompts=16, eval_every=2)), program)


@pytest.mark.parametrize("patience", [10, REPEAT_WINDOW, 1000])
def test_54_a_member_that_lies_whenever_a_check_is_not_certain_is_barred_whatever_its_patience(patience: int) -> None:
    used = list[int]()
    for seed in range(100):
        source, checks, owed = random.Random(seed), GradientChecks("leader"), 2  # checks that it is honest for
        used.append(0)
        while not checks.barred:
            is_checked = checks.should_check("member", "roster", source.random())
            used[-1] += not owed and not is_checked
            if is_checked and not owed:
                checks.record_failure("member", "roster")
                owed = patience
            elif is_checked:
                owed -= 1
    assert sum(used) / len(used) < 45


def test_54_the_next_leader_knows_who_lied_and_a_new_roster_pardons() -> None:
    async def program(swarm: Swarm) -> None:
        liar = swarm.places[2].peer
        assert await swarm.until(
            lambda: swarm.chain() and swarm.chain()[-1].manifest.strikes == (liar,) * BARRED_AT, 90
        )
        await asyncio.sleep(4)
        await swarm.suffer(Crash(0, LEADER, 20.0))
        leader = swarm.lives[swarm.leader()]
        assert swarm.chain()[-1].node == 1 and "false_gradients" in leader.context.log.notices
        assert not leader.context.log.faults.of(liar) and not leader.stores.leadership.is_in_committee(liar)
        leader.context.rosters.take(sign_twins(swarm)[0])
        assert await swarm.until(lambda: leader.stores.leadership.is_in_committee(liar), 5, 0.1)

    pace = Pace(step_s=0.2, lot_group_s=3.0, speeds=(4.0, 2.0, 1.9), liars=(2,))
    learning = Learning(groups_per_step=6, max_in_flight=6, committee=3)
    play(replace(FOUR, num_nodes=3, num_learners=3, pace=pace, learning=learning, polls_rarely=False), program)


def test_55_recorded_leases_hide_no_old_swarm() -> None:
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(10)
        leader, tape = swarm.lives[0].context.transport._inner, list[bytes]()
        swarm.lives[1].context.transport.subscribe(EVERYBODY, lambda peer, data: tape.append(data))
        await asyncio.sleep(60)
        swarm.world.network.partition([leader.peer_id], [place.peer for place in swarm.places[1:]])
        await asyncio.sleep(OLD_LEASE_S)
        swarm.start(2)
        newcomer = swarm.lives[2]
        for data in tape[:7]:  # gossipsub names the signer as the publisher, whoever passes a message on
            await asyncio.sleep(5)
            newcomer.context.transport._on_message(EVERYBODY, leader.peer_id, data)
        assert newcomer.stores.leadership.leader == leader.peer_id
        assert "replay" in newcomer.context.log.notices["no_learner"].message

    play(replace(FOUR, num_nodes=3, num_learners=1, pace=Pace(step_s=4.0), events=(Join(9000, 2),)), program)
