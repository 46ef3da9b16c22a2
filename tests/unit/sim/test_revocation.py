"""Nothing that a revoked learner signed is trained on, and judges that differ are found and kept apart."""

import msgspec
import pytest

from p2prl.evaluation.best import find_best
from p2prl.leadership.make_roster import make_roster
from p2prl.runtime import codec
from p2prl.trainer import protocol
from tests.sim.scenarios import Continue, Learning, Pace, Rest, Scenario
from tests.sim.swarm import founder_of, play

pytestmark = pytest.mark.slow


def scenario(num_nodes, num_learners, **numbers):
    numbers |= {"groups_per_step": 8, "max_in_flight": 8, "max_age": 256, "eval_prompts": 32, "eval_every": 4}
    learning = Learning(scorers=tuple(range(num_learners)), **numbers)
    pace = Pace(step_s=5.0, generate_s=2.0)
    return Scenario(num_nodes, 1e5, 1, pace=pace, learning=learning, num_learners=num_learners, polls_rarely=True)


def notices(life):
    return {notice.code: notice.message for notice in life.status().health}


async def after_versions(swarm, num):
    began = swarm.now
    assert await swarm.until(lambda: swarm.lives and sum(each.at > began for each in swarm.chain()) >= num, 300, 1.0)


@pytest.mark.parametrize("tool_turns", [0, 2])
def test_rewards_receipts_and_scores_of_a_revoked_leader_are_not_used(tool_turns):
    async def program(swarm):
        await after_versions(swarm, 3)
        thief = swarm.leader()
        founder = swarm.lives[1 - thief]
        good = founder.stores.versions.head_id
        swarm.lives[thief].environment.pays = lambda reward: 100.0 + reward
        await after_versions(swarm, 8)
        rosters = founder.context.rosters
        roster = make_roster(rosters.newest, founder.context.unix(), revoke=[swarm.places[thief].peer], go_on_from=good)
        founder.context.trust.judges.differs = lambda learner: False  # the revocation alone must do it
        rosters.take(codec.sign_record(roster, founder_of(1), rosters.swarm))
        revoked_at = swarm.now
        await after_versions(swarm, 8)
        later = [each.manifest for each in swarm.chain() if each.at > revoked_at]
        assert max(reward for manifest in later for reward in manifest.group_rewards) <= 15
        assert max(manifest.metrics.get("eval_reward", 0) for manifest in later) <= 15
        assert not any(founder.context.trust.standing(place.peer).is_quarantined for place in swarm.places)

    play(scenario(3, 2, tool_turns=tool_turns), program)


def revoke(life, peer, go_on_from=None):
    rosters = life.context.rosters
    roster = make_roster(rosters.newest, life.context.unix(), revoke=[peer], go_on_from=go_on_from)
    rosters.take(codec.sign_record(roster, founder_of(1), rosters.swarm))


@pytest.mark.parametrize(("is_running", "step"), [(True, 0), (True, 2), (False, 0)])
def test_checkpoints_and_credit_of_versions_that_were_taken_back_are_dropped(is_running, step):
    async def program(swarm):
        await after_versions(swarm, 7)
        thief = swarm.leader()
        founder = swarm.lives[1 - thief]
        home, versions = founder.context.home, founder.stores.versions
        home.checkpoints.mkdir(parents=True, exist_ok=True)
        ids = {manifest.version.step: name for name, manifest in versions.history()} | {0: codec.ZERO_HASH}
        files = {}
        for version in (versions.tree.link(ids[number]).version for number in (1, 5)):
            data, path = files[version.step] = protocol.checkpoint_paths(home.checkpoints, version)
            data.write_text("1")
            path.write_bytes(
                msgspec.json.encode(protocol.CheckpointInfo(1, version, data.name, protocol.hash_of(data), 0.0))
            )
        if step:  # its last lease still names a later version
            await swarm.kill(thief)
        if not is_running:
            await swarm.kill(1 - thief)
            founder.context.rosters.on_change = lambda: None
        revoke(founder, swarm.places[thief].peer, ids[step])
        swarm.start(1 - thief)
        founder = swarm.lives[1 - thief]
        assert await swarm.until(lambda: founder.stores.versions.head.step == step, 30, 0.1)
        assert founder.stores.leadership.newest.step == step
        assert [path.exists() for number in (1, 5) for path in files[number]] == [bool(step)] * 2 + [False] * 2
        assert step or not any(founder.context.trust._trained.count(place.peer) for place in swarm.places)
        await after_versions(swarm, 2)

    play(scenario(2, 2), program)


def test_a_successor_keeps_proven_workers_and_tells_a_returning_member_of_a_revocation():
    async def program(swarm):
        def is_in_successor(number):
            return number in swarm.lives and swarm.lives[number].context.swarm == swarm.swarm_id

        def is_proven():
            return not swarm.lives[0].context.trust.standing(swarm.places[2].peer).is_new

        assert await swarm.until(lambda: swarm.chain() and is_proven(), 300, 2.0)
        await swarm.kill(2)
        await swarm.suffer(Continue(0.0))
        assert await swarm.until(lambda: is_in_successor(0), 120, 1.0)
        assert is_proven()
        revoke(swarm.lives[0], swarm.places[1].peer)
        swarm.start(2)
        assert await swarm.until(lambda: is_in_successor(2) and swarm.lives[2].context.rosters.number == 2, 180, 1.0)
        assert not swarm.lives[2].context.rosters.may_learn(swarm.places[1].peer)
        began = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(began)[2], 120, 1.0)

    play(msgspec.structs.replace(scenario(3, 2, is_dictated=True), knows_workers=False), program)


def test_learners_name_a_judge_that_pays_tenfold_and_keep_its_scores_apart():
    async def program(swarm):
        await after_versions(swarm, 1)
        first = swarm.leader()
        odd = next(
            number for number, life in swarm.lives.items() if life.stores.leadership.stands_by() and number != first
        )
        swarm.lives[odd].environment.pays = lambda reward: 200 * reward
        await after_versions(swarm, 12)
        for number, other in ((first, odd), (odd, first)):
            said = notices(swarm.lives[number])
            assert "function f pays" in said["judges_differ"] and f"node {other}" in said["judges_differ"]
        await swarm.happen(Rest(0.0, first, 20.0))
        await after_versions(swarm, 16)
        assert swarm.leader() == odd
        await swarm.happen(Rest(0.0, odd, 20.0))
        await after_versions(swarm, 10)
        for each in swarm.chain():
            metrics = each.manifest.metrics
            assert (metrics["reward_high"] > 15) == (each.node == odd)
            assert (metrics.get("eval_reward", metrics["reward_high"]) > 15) == (each.node == odd)
        for life in swarm.lives.values():
            assert not notices(life).keys() & {"stopped_learner", "doubtful_versions"}
        assert find_best(swarm.lives[swarm.leader()].context.home.states).reward <= 15

    play(scenario(3, 3), program)


@pytest.mark.long
def test_a_leader_whose_judge_changes_is_not_stopped_for_it():
    async def program(swarm):
        await after_versions(swarm, 8)
        leader = swarm.lives[swarm.leader()]
        assert all("judges_differ" not in notices(life) for life in swarm.lives.values())
        leader.environment.pays = lambda reward: 200 * reward
        await after_versions(swarm, 32)
        assert "judges_differ" in notices(leader) and leader.stores.leadership.leads
        assert not any(life.context.rosters.has_stopped for life in swarm.lives.values())

    play(scenario(3, 3), program)
