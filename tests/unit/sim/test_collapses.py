"""The leader undoes a collapse of the held-out score, and nothing that only looks like one."""

import asyncio
import shutil
from unittest import mock

import pytest
from msgspec.structs import replace

from p2prl.config import NodeSection
from p2prl.evaluation.best import find_best, find_kept
from p2prl.evaluation.loops.evaluator import Evaluator
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.step_records import RESTORED_STEP
from tests.sim import best_versions, scores
from tests.sim.long_run_limits import MAX_AGE
from tests.sim.programs import scenario
from tests.sim.scenarios import Join, Pace, Remove
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
PACE = Pace(step_s=2.0, generate_s=0.5)


def run(program, num_nodes, scoring=None, **values):
    scoring = scoring or scores.Collapsing()

    async def checked(swarm):
        scoring.swarm = swarm
        await program(swarm)
        assert not list(scores.false_recoveries(swarm, scoring))
        assert not [line for line in swarm.recorder.lines if line.level == "error"]

    values = {"eval_prompts": 2, "eval_every": 4} | values
    with scores.scripted_scores(scoring):
        play(scenario(num_nodes, pace=PACE, **values), checked)


def recoveries(swarm):
    """Return the step of each recovery, with the step that it restored."""
    manifests = [each.manifest for each in swarm.chain()]
    return {each.version.step: each.metrics[RESTORED_STEP] for each in manifests if RESTORED_STEP in each.metrics}


async def reach(swarm, step):
    assert await swarm.until(lambda: swarm.best().head.step >= step, 600, 0.5)


def test_friends_recover_while_the_owner_is_away_and_the_next_leader_keeps_the_lower_rate():
    async def program(swarm):
        await reach(swarm, 14)
        best = find_best(swarm.places[0].life.context.home.states)
        await swarm.kill(0)
        assert await swarm.until(lambda: recoveries(swarm), 300, 0.5)
        ((step, restored),) = recoveries(swarm).items()
        assert restored == best.version.step and step < 30
        await reach(swarm, step + 2)
        swarm.start(0)
        await swarm.kill(swarm.leader())
        await reach(swarm, step + 14)
        assert len(recoveries(swarm)) == 1
        assert {line.node for line in swarm.recorder.lines if line.values.get("code") == "recovered"} == {0, 1, 2}
        for life in swarm.lives.values():
            assert not life.stores.groups.outbox.counts.too_old and not life.stores.groups.refused_here

    run(program, 3, collapses=(13,))


def test_after_three_recoveries_without_a_new_best_the_run_only_warns():
    async def program(swarm):
        await reach(swarm, 75)
        assert len(recoveries(swarm)) == 3
        assert any("collapse" in each.code for each in swarm.lives[0].status().health)

    run(program, 1, collapses=tuple(range(9, 99)))


@pytest.mark.parametrize(
    ("values", "num_recoveries"),
    [({"max_step_kl": 0.0}, 2), ({"num_learners": 1}, 2), ({"undoes_collapses": False}, 0)],
)
def test_a_given_rate_and_a_lone_public_learner_recover_too_unless_the_recipe_says_otherwise(values, num_recoveries):
    async def program(swarm):
        await reach(swarm, 48)
        assert len(recoveries(swarm)) == num_recoveries

    run(program, 1, collapses=(9, 29), **values)


def test_a_collapse_from_a_low_score_is_confirmed_on_more_prompts():
    class Low(scores.Collapsing):
        error = 0.028  # The loss is just over two standard errors.

        def __call__(self, version):
            return min(super().__call__(version), 0.135)

    async def program(swarm):
        await reach(swarm, 24)
        assert len(recoveries(swarm)) == 1

    run(program, 1, Low(), collapses=(5,))


@pytest.mark.parametrize(("role", "is_true"), [("learner", True), ("learner", False), ("full", True)])
def test_a_leader_without_a_working_engine_undoes_a_collapse_that_its_own_batches_show(monkeypatch, role, is_true):
    roles = {"node 0": role, "node 1": "rollout"}
    monkeypatch.setattr(CollapseRecovery, "examine", mock.AsyncMock())  # The rollout loop never gets this far.
    monkeypatch.setattr("tests.sim.life.NodeSection", lambda name: NodeSection(name=name, role=roles[name]))
    if is_true:
        monkeypatch.setattr("tests.sim.scripted_engine.quality", lambda step: 0.6 if step < 21 else 0.05)

    async def program(swarm):
        await reach(swarm, 48)
        assert swarm.leader() == 0 and len(recoveries(swarm)) == is_true

    run(program, 2, collapses=(21,))


def test_a_public_leader_undoes_its_first_collapse_without_blame_and_is_stopped_for_another():
    def stopped(swarm):
        return [life.context.rosters.has_stopped for life in swarm.lives.values()]

    async def program(swarm):
        await reach(swarm, 40)
        leader = swarm.leader()
        assert len(recoveries(swarm)) == 1 and not any(stopped(swarm))
        assert not {"doubtful_versions", "stopped_learner"} & {each.code for each in swarm.lives[0].status().health}
        assert await swarm.until(lambda: all(stopped(swarm)) and swarm.leader() not in (None, leader), 600, 1.0)
        assert len(recoveries(swarm)) == 1

    run(program, 3, collapses=(13, 45), num_learners=3)


def test_a_public_leader_undoes_a_further_collapse_that_is_too_shallow_for_the_other_learners():
    class Low(scores.Collapsing):
        error = 0.02

        def __call__(self, version):
            return min(super().__call__(version), 0.14)

    async def program(swarm):
        await reach(swarm, 76)
        assert len(recoveries(swarm)) == 2
        assert not any(life.context.rosters.has_stopped for life in swarm.lives.values())

    run(program, 3, Low(), collapses=(5, 29), num_learners=3)


def test_a_judge_that_stops_paying_causes_no_recovery():
    class Outage(scores.Collapsing):
        def __call__(self, version):
            return scores.BROKEN if self.swarm.best().head.step > 10 else super().__call__(version)

    async def program(swarm):
        await reach(swarm, 50)
        assert not recoveries(swarm)
        assert 1 <= sum("shows no collapse" in line.event for line in swarm.recorder.lines) <= 4

    run(program, 1, Outage())


def test_a_members_false_scores_cause_no_recovery():
    record = Evaluator._record

    def lying(evaluator, peer, version, score):
        is_false = peer != evaluator._context.me and version.step > 10
        record(evaluator, peer, version, replace(score, reward=-1.0) if is_false else score)

    async def program(swarm):
        await reach(swarm, 36)
        assert not recoveries(swarm)
        assert any("shows no collapse" in line.event for line in swarm.recorder.lines)

    with mock.patch.object(Evaluator, "_record", lying):
        run(program, 2)


def test_a_leader_that_lacks_the_best_version_fetches_it():
    async def program(swarm):
        with mock.patch.object(swarm.lives[0].loops._recovery, "_suspicion", return_value=None):
            await reach(swarm, 36)
        best = find_best(swarm.lives[0].context.home.states)
        for kept in find_kept(swarm.lives[1].context.home.states):
            kept.path.unlink()
        await swarm.kill(0)
        await reach(swarm, 52)
        assert not recoveries(swarm), "the base model is no substitute for the best version"
        swarm.start(0)
        assert await swarm.until(lambda: recoveries(swarm), 300, 1.0)
        assert [*recoveries(swarm).values()] == [best.version.step] and swarm.leader() == 1

    run(program, 2, collapses=(29,))


def test_weights_that_the_owner_took_back_are_not_restored():
    async def program(swarm):
        await reach(swarm, 22)
        context = swarm.lives[0].context
        assert find_best(context.home.states).version.step > 5
        scoring._by_weights.clear()
        swarm.scenario = replace(swarm.scenario, collapses=(6,))
        context.rosters.go_on_from(swarm.chain()[5].manifest.parent_id, context.identity)
        await asyncio.sleep(5)
        assert await swarm.until(lambda: recoveries(swarm), 300, 1.0)
        assert max(recoveries(swarm).values()) <= 5

    scoring = scores.Collapsing()
    run(program, 1, scoring)


class Exploited(scores.Collapsing):
    """The first versions 25 to 28 exploit the reward, which gives them 0.95. The others stay near 0.5."""

    def __call__(self, version):
        published = [each.manifest.version for each in self.swarm.recorder.published.values()]
        first = {each.step: each.hash for each in reversed(published)}
        return 0.95 if version.hash in map(first.get, range(25, 29)) else round(0.5 + version.hash[0] / 256 / 25, 4)


def test_a_friend_who_missed_a_rollback_does_not_restore_the_revoked_weights(monkeypatch):
    """Only a relay (2), which joined after the rollback and so can't refute the friend's (1) rows, is there at its return."""
    owner, friend, relay, removed = range(4)
    roles = {f"node {relay}": "relay"}
    monkeypatch.setattr("tests.sim.life.NodeSection", lambda name: NodeSection(name=name, role=roles.get(name, "full")))

    async def reach_at(swarm, number, step):
        assert await swarm.until(lambda: swarm.lives[number].stores.versions.head.step >= step, 900, 0.5)

    async def program(swarm):
        await reach_at(swarm, friend, 30)
        await swarm.stop(friend)
        folders = swarm.places[friend].home.of(swarm.swarm_id)
        revoked = find_best(folders.states).version
        assert scoring(revoked) == 0.95
        shutil.rmtree(folders.blobs)  # A full cache no longer has the way back.
        good = [*swarm.recorder.ancestry(swarm.lives[owner].stores.versions.head_id)][-24]
        await swarm.happen(Remove(0, removed, 1e4))
        await asyncio.sleep(1)
        context = swarm.lives[owner].context
        context.rosters.go_on_from(good, context.identity)
        await asyncio.sleep(6)
        await reach_at(swarm, owner, 62)
        swarm.invite(relay)
        swarm.start(relay)
        await asyncio.sleep(30)
        await reach_at(swarm, relay, 62)
        await swarm.stop(owner)
        await swarm.kill(removed)
        swarm.start(friend)
        await asyncio.sleep(5)
        await reach_at(swarm, friend, swarm.lives[relay].stores.versions.head.step + 18)
        assert revoked.hash not in {each.manifest.version.hash for each in swarm.chain()}
        home = best_versions.stored(swarm, friend)
        assert home.version(home.best()[0]) != revoked == home.version(revoked.step)
        assert any(f"--version {revoked.step}" in warning for warning in home.best_warnings())
        assert not any("score" in each.code for each in swarm.lives[friend].status().health)
        swarm.start(owner)
        assert await swarm.until(lambda: revoked not in {best.version for best in find_kept(folders.states)}, 120, 1.0)

    scoring = Exploited()
    paces = {friend: replace(PACE, memory_states=0)}
    run(program, 4, scoring, events=(Join(9e4, relay),), paces=paces, max_age=MAX_AGE, shrinks_limits=True)
