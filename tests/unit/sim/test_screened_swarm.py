"""Screening in simulated swarms: better batches from a surplus, and no cost without one."""

import asyncio
from collections import Counter
from functools import partial
from statistics import fmean

import pytest
from msgspec.structs import replace

from p2prl.allocation import bottleneck
from p2prl.config import NodeConfig, RewardSection
from p2prl.groups.outcomes import SCREENED_OUT
from p2prl.learner.batch import BatchBuilder
from p2prl.learning_signal import EqualRewards
from p2prl.trainer import protocol
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import step_row
from tests.sim import scripted_engine
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import Swarm, play

PACE = Pace(step_s=2.0, generate_s=0.2)
LEARNING = Learning(groups_per_step=8, max_in_flight=8, longest_wait_s=30.0, surplus=4, is_dictated=True)
SWARM = Scenario(5, 1e4, 1, pace=PACE, learning=LEARNING, num_learners=2, polls_rarely=True)


async def last_versions(swarm: Swarm, num: int, after: int):
    assert await swarm.until(lambda: swarm.best().head.step >= after + num, 3000, 2.0)
    return [version.manifest for version in swarm.chain()[after:]]


@pytest.mark.slow
@pytest.mark.parametrize("scorers", [(), (0, 1)], ids=["grader", "reward code"])
def test_a_surplus_buys_informative_batches_and_biases_no_reported_reward(monkeypatch, scorers):
    """A pair of completions has different rewards with a chance of 0.18, and such a pair has a mean of 0.5."""
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.9)

    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 20, after=20)
        num_screened_out = fmean(len(each.screened_out) for each in versions)
        assert 10 < num_screened_out <= 3 * max(len(each.group_ids) for each in versions)
        # The batch takes the informative groups among all candidates. Their share has a standard error of 0.05.
        informative = fmean(1 - each.metrics["equal_reward_groups"] / len(each.group_ids) for each in versions)
        batch_size = fmean(len(each.group_ids) for each in versions)
        assert informative > max(2 * 0.18, 0.18 * (1 + num_screened_out / batch_size) - 0.15)
        rewards = [step_row(each).reward_mean for each in versions]
        assert rewards == pytest.approx([each.metrics["reward_mean"] for each in versions])
        assert (fmean(rewards) + 5) / 20 > 0.85 if scorers else fmean(rewards) > 0.85
        assert {each.reason for each in swarm.recorder.given_up} == {SCREENED_OUT}
        worker = swarm.lives[4].status()
        assert worker.given.screened_out > worker.given.trained > 0
        assert not (worker.given.refused or worker.given.too_old or worker.health)
        listed = {prefix for each in versions[:-2] for prefix in each.screened_out}
        assert not any(row.id[:8] in listed for life in swarm.lives.values() for row in life.stores.groups.to_train())

    play(replace(SWARM, learning=replace(LEARNING, scorers=scorers)), program)


@pytest.mark.slow
def test_screening_does_not_favour_a_fast_worker(monkeypatch):
    monkeypatch.setattr("p2prl.allocation.demand.SLOW_TIER_RATIO", float("inf"))  # the slow worker would otherwise rest
    monkeypatch.setattr("p2prl.allocation.screening.SLACK", 4)

    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 60, after=0)  # The slow worker delivers only once in eight steps.
        trained = swarm.trained_by(25)
        ends = (each for each in swarm.recorder.given_up if each.at >= 25)
        out = Counter(each.node for each in ends if swarm.recorder.made[each.group].node == each.node)
        fast_share = trained[3] / (trained[3] + out[3])
        assert out[3] > 2 * out[4] > 0
        assert trained[4] >= fast_share * (trained[4] + out[4]) - 4 > 0

    slow = {4: replace(PACE, generate_s=16.0)}
    play(replace(SWARM, learning=replace(LEARNING, is_dictated=False), paces=slow), program)


def test_a_lone_leader_screens_nothing():
    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 16, after=0)
        assert not swarm.recorder.given_up

    learning = replace(LEARNING, is_dictated=False, max_in_flight=32)
    play(replace(SWARM, num_nodes=1, num_learners=1, learning=learning), program)


@pytest.mark.slow
def test_a_worker_whose_groups_always_vary_keeps_its_share_and_newcomers_their_quarter(monkeypatch):
    """A tenth of the other workers' groups have a gradient."""
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.95)
    monkeypatch.setattr("p2prl.allocation.screening.SLACK", 4)
    candidates_of = BatchBuilder._candidates

    async def program(swarm: Swarm) -> None:
        liar, newcomer = swarm.places[1].peer, swarm.places[5].peer
        monkeypatch.setattr(
            BatchBuilder,
            "_candidates",
            lambda *given: [
                each._replace(has_gradient=each.has_gradient or each.worker == liar) for each in candidates_of(*given)
            ],
        )
        trust = swarm.lives[0].context.trust
        standing = trust.standing
        monkeypatch.setattr(trust, "standing", lambda peer: standing("a stranger" if peer == newcomer else peer))
        versions = await last_versions(swarm, 24, after=8)
        trained = Counter(tag for each in versions for tag in each.workers)
        honest = [trained[short_peer_hash(place.peer)] for place in swarm.places[2:5]]
        assert trained[short_peer_hash(liar)] < 1.5 * fmean(honest)
        assert 0.2 < trained[short_peer_hash(newcomer)] / trained.total() <= 0.25
        assert fmean(len(each.screened_out) for each in versions) > 8

    learning = replace(LEARNING, surplus="auto", is_dictated=False, committee=1)
    play(replace(SWARM, num_nodes=6, num_learners=1, learning=learning, lets_rest=False), program)


@pytest.mark.slow
def test_the_quota_stops_growing_where_the_reward_code_does_not_keep_up():
    async def program(swarm: Swarm) -> None:
        await asyncio.sleep(120)
        assert swarm.lives[0].stores.leadership.quota().proven < learning.max_in_flight
        assert len(swarm.lives[0].stores.groups.to_score()) < 24
        assert fmean(version.manifest.metrics["wait_s"] for version in swarm.chain()[-10:]) < PACE.step_s / 2

    learning = replace(LEARNING, groups_per_step=2, max_in_flight=32, is_dictated=False, scorers=(0,))
    play(replace(SWARM, num_nodes=3, num_learners=1, learning=learning, pace=replace(PACE, judge_s=0.6)), program)


@pytest.mark.slow
@pytest.mark.parametrize(
    "declared", [EqualRewards(), EqualRewards(short_failures=True), EqualRewards(all=True)], ids=str
)
def test_screening_keeps_the_equal_rewards_that_the_trainer_learns_from(monkeypatch, declared):
    """A quarter of the pairs fail together, and a quarter succeed together."""
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.5)
    monkeypatch.setattr(protocol, "Ready", partial(protocol.Ready, equal_rewards=declared))

    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 8, after=14)
        means = [swarm.recorder.made[group.id].reward_mean for each in swarm.chain()[14:] for group in each.groups]
        failed, solved = (means.count(reward) > 0.28 * means.count(0.5) for reward in (0, 1))
        assert (failed, solved) == (declared.all or declared.short_failures, declared.all)

    play(replace(SWARM, num_nodes=4, learning=replace(LEARNING, is_dictated=False)), program)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scorers", "surplus", "searches"), [((0, 1), "auto", False), ((0, 1), 4, True), ((), "auto", True)]
)
def test_a_leader_whose_judge_may_cost_money_searches_only_if_the_recipe_names_a_surplus(
    monkeypatch, scorers, surplus, searches
):
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.9)
    monkeypatch.setattr("tests.sim.life.NodeConfig", partial(NodeConfig, reward=RewardSection(network=True)))

    async def program(swarm):
        versions = await last_versions(swarm, 40, after=0)
        made_per_trained = len(swarm.recorder.made) / sum(len(each.group_ids) for each in versions)
        assert made_per_trained > 2 if searches else made_per_trained < 1.25

    play(replace(SWARM, learning=replace(LEARNING, scorers=scorers, surplus=surplus)), program)


@pytest.mark.slow
def test_a_crowd_stops_searching_a_task_that_is_solved_and_resumes_when_groups_teach_again(monkeypatch):
    monkeypatch.setattr("p2prl.allocation.supply.MAX_BARREN", 200)
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 1.0)

    async def groups_per_s(swarm):
        before = len(swarm.recorder.made)
        await asyncio.sleep(60)
        return (len(swarm.recorder.made) - before) / 60

    async def program(swarm):
        await asyncio.sleep(150)
        rate = await groups_per_s(swarm)
        assert rate < 2.5 * LEARNING.groups_per_step / pace.generate_s  # the speed of one machine, times 2.5
        assert bottleneck.needs_workers(swarm.chain()[-1].manifest.metrics) is False
        monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.9)
        await asyncio.sleep(100)
        # About one step in ten finds no more groups waiting than its batch takes.
        assert sum(bool(each.manifest.screened_out) for each in swarm.chain()[-20:]) >= 15

    pace = Pace(step_s=0.2, generate_s=2.0)
    play(replace(SWARM, num_nodes=9, pace=pace, learning=replace(LEARNING, surplus="auto")), program)


def test_a_lone_leader_asks_for_workers_only_while_its_groups_teach(monkeypatch):
    monkeypatch.setattr("p2prl.allocation.supply.MAX_BARREN", 24)
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 1.0 if step < 8 else 0.5)

    async def program(swarm):
        versions = await last_versions(swarm, 14, after=0)
        solved, teaching = versions[6], versions[13]
        assert solved.metrics[bottleneck.METRIC] == bottleneck.BARREN and not solved.alone_ms
        assert bottleneck.needs_workers(teaching.metrics)

    play(replace(SWARM, num_nodes=1, num_learners=1), program)
