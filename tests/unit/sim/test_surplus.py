"""A surplus in simulated swarms: the leader rests, and screening biases and blames nothing."""

import asyncio
from functools import partial
from itertools import pairwise
from statistics import fmean, median, mode

import pytest
from msgspec.structs import replace

from p2prl.allocation import bottleneck
from p2prl.config import NodeConfig, RewardSection
from p2prl.groups.outcomes import SCREENED_OUT
from p2prl.rollout.messages import Load
from p2prl.versions.chain.credit import step_row
from tests.sim import scripted_engine
from tests.sim.memory_transport import Link
from tests.sim.scenarios import Join, Learning, Pace, Rest, Scenario
from tests.sim.swarm import Swarm, play
from tests.unit.sim.test_screened_swarm import last_versions

# A worker makes a plain batch in 2 s, and the learner trains on one in 4 s.
PACE = Pace(step_s=4.0, generate_s=0.05, group_s=1.0)
LEARNING = Learning(group_size=4, groups_per_step=2, max_in_flight=8, longest_wait_s=60.0)
SWARM = Scenario(4, 1e4, 1, pace=PACE, learning=LEARNING, num_learners=1, polls_rarely=True)


def mean_of(versions, name):
    return fmean(each.metrics[name] for each in versions)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scorers", "committee", "advice"), [((), 1, "workers"), ((0,), 16, "trains alone")], ids=["grader", "reward code"]
)
def test_friends_surplus_is_screened_and_the_reported_reward_stays_unbiased(monkeypatch, scorers, committee, advice):
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.9)

    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 10, after=0)
        leader = swarm.lives[0]
        loads_s = leader.engine.busy_s[Load]
        began_at = swarm.now
        versions = await last_versions(swarm, 16, after=12)
        assert any(each.screened_out for each in versions)
        assert median(each.metrics["wall_s"] for each in versions) == 4.0 and mean_of(versions, "wait_s") < 0.75
        rewards = [step_row(each).reward_mean for each in versions]
        assert rewards == pytest.approx([each.metrics["reward_mean"] for each in versions])
        # The true share of 0.9 has a standard error of 0.027 here. Groups with a gradient have one of 0.71.
        assert (fmean(rewards) + 5) / 20 > 0.81 if scorers else fmean(rewards) > 0.81
        assert mean_of(versions, "age_mean") < 4
        assert not any(made.node == 0 and made.at > began_at for made in swarm.recorder.made.values())
        assert leader.engine.busy_s[Load] == loads_s
        assert {each.reason for each in swarm.recorder.given_up} <= {SCREENED_OUT}
        worker = swarm.lives[3].status()
        assert (worker.given.use, worker.health, leader.status().health) == ("used", (), ())
        assert advice in worker.training.advice and worker.training.bottleneck in ("generation", "training")

    play(replace(SWARM, learning=replace(LEARNING, scorers=scorers, committee=committee)), program)


def test_a_leader_that_also_generates_asks_for_no_workers_while_batches_wait():
    async def program(swarm: Swarm) -> None:
        seen = []
        for step in range(1, 7):
            await last_versions(swarm, step, after=0)
            seen.append(swarm.lives[0].status().training)
        full = 3 * LEARNING.groups_per_step  # A queue shows in the diagnosis at the end of the step that is under way.
        assert {after.bottleneck for during, after in pairwise(seen) if during.buffered >= full} == {"training"}

    scenario = replace(SWARM, lets_rest=False)  # All workers begin at once, which makes a queue.
    play(replace(scenario, pace=replace(PACE, group_s=0.2), learning=replace(LEARNING, surplus=1)), program)


def test_a_lone_node_trains_on_plain_groups_as_fast_as_without_a_surplus():
    async def program(swarm: Swarm) -> float:
        versions = await last_versions(swarm, 12, after=0)
        assert {size for each in versions for size in each.group_sizes} == {4}
        assert swarm.lives[0].status().training.bottleneck == "generation"
        return swarm.chain()[11].at

    alone = replace(SWARM, num_nodes=1, learning=replace(LEARNING, committee=1))
    assert play(alone, program) <= play(replace(alone, learning=replace(alone.learning, surplus=1)), program)


def test_a_lone_node_with_a_new_recipe_generates_and_trains_in_turn():
    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 8, after=1)
        assert mean_of(versions, "age_max") == 0
        assert mean_of(versions, "wait_s") < 1.25 * LEARNING.groups_per_step * PACE.group_s

    play(replace(SWARM, num_nodes=1, polls_rarely=False), program)


@pytest.mark.parametrize("surplus", [1, 4])
def test_a_lone_node_fills_a_batch_that_is_larger_than_max_in_flight(surplus):
    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 4, after=1)
        assert [len(each.group_ids) for each in versions] == [6] * 4
        assert max(each.metrics["wait_s"] for each in versions) < LEARNING.longest_wait_s / 4

    learning = replace(LEARNING, groups_per_step=6, max_in_flight=2, surplus=surplus)
    play(replace(SWARM, num_nodes=1, learning=learning), program)


@pytest.mark.slow
def test_a_worker_who_barely_fills_the_batches_never_makes_the_leader_wait():
    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 24, after=8)
        assert mean_of(versions, "wait_s") < 0.1 and mean_of(versions, "age_mean") < 3.5

    play(
        replace(
            SWARM,
            num_nodes=2,
            pace=replace(PACE, generate_s=0.5, group_s=1.7),
            learning=replace(LEARNING, group_size=32),
        ),
        program,
    )


@pytest.mark.slow
def test_two_slow_friends_beside_a_fast_one_never_make_the_leader_wait():
    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 24, after=10)
        assert swarm.lives[0].stores.leadership.leads
        assert mean_of(versions, "wait_s") < 0.1 * PACE.step_s
        assert {2, 3} <= swarm.trained_by(swarm.chain()[10].at).keys()

    paces = {number: replace(PACE, group_s=group_s) for number, group_s in enumerate([6.0, 0.05, 12.0, 12.0])}
    learning = replace(LEARNING, groups_per_step=8, committee=1)
    later = tuple(Join(20.0, number) for number in (1, 2, 3))
    play(replace(SWARM, num_learners=0, num_bootstraps=1, events=later, paces=paces, learning=learning), program)


@pytest.mark.slow
@pytest.mark.parametrize("has_gpu", [False, True], ids=["cpu", "shared gpu"])
def test_the_leader_generates_again_when_its_workers_leave(has_gpu):
    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 14, after=0)
        assert swarm.lives[0].stores.leadership.quota().leader_rests
        for number in (1, 2, 3):
            await swarm.kill(number)
        left_at = swarm.now
        versions = await last_versions(swarm, 20, after=swarm.best().head.step)
        times = [left_at, *(version.at for version in swarm.chain() if version.at > left_at)]
        assert max(later - earlier for earlier, later in pairwise(times)) < 30
        assert versions[-1].group_sizes == (4, 4)
        assert mean_of(versions[-4:], "age_mean") < 4

    play(replace(SWARM, paces={0: replace(PACE, has_gpu=has_gpu)}), program)


@pytest.mark.slow
def test_the_leader_fills_whole_batches_although_the_quota_is_that_of_many_workers_who_left():
    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 10, after=0)
        for number in (1, 2, 3):
            await swarm.kill(number)
        leadership = swarm.lives[0].stores.leadership
        leadership.allow(leadership.quota()._replace(proven=2.0))
        left_at = swarm.now
        versions = await last_versions(swarm, 8, after=swarm.best().head.step)
        assert {len(each.group_ids) for each in versions} == {2}
        assert swarm.now - left_at < LEARNING.longest_wait_s * 1.5

    play(SWARM, program)


@pytest.mark.slow
def test_a_leader_generates_soon_after_a_long_pause_in_which_its_workers_left():
    async def program(swarm: Swarm) -> None:
        await last_versions(swarm, 14, after=0)
        await swarm.happen(Rest(swarm.now, node=0, for_s=240.0))
        await asyncio.sleep(30)
        for number in (1, 2, 3):
            await swarm.kill(number)
        await asyncio.sleep(210)
        resumed_at = swarm.now
        await last_versions(swarm, 8, after=swarm.best().head.step)
        times = [resumed_at, *(version.at for version in swarm.chain() if version.at > resumed_at)]
        assert max(later - earlier for earlier, later in pairwise(times)) < 40

    play(replace(SWARM, learning=replace(LEARNING, longest_wait_s=600.0)), program)


@pytest.mark.slow
def test_plenty_of_workers_reach_the_recipes_bound_and_then_rest(monkeypatch):
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.95)

    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 8, after=20)
        assert 2 < fmean(len(each.screened_out) for each in versions) <= 6
        assert mean_of(versions, "age_mean") < 4
        assert not median(bottleneck.needs_workers(each.metrics) for each in versions)

    play(replace(SWARM, num_nodes=6, pace=replace(PACE, group_s=0.1), learning=replace(LEARNING, surplus=4)), program)


@pytest.mark.slow
@pytest.mark.parametrize(("group_s", "is_enough"), [(0.1, True), (2.0, False)], ids=["plenty", "too few"])
def test_workers_search_until_the_batches_teach_and_the_swarm_says_whether_it_needs_more(
    monkeypatch, group_s, is_enough
):
    """One group in thirteen has a gradient."""
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.98)

    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 12, after=24)
        assert (mean_of(versions, "equal_reward_groups") < 0.25 * 4) == is_enough
        assert (fmean(bottleneck.needs_workers(each.metrics) for each in versions) < 0.5) == is_enough

    learning = replace(LEARNING, groups_per_step=4)
    play(replace(SWARM, pace=replace(PACE, group_s=group_s), learning=learning, lets_rest=False), program)


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["scoring", "network"])
def test_the_surplus_stops_growing_where_the_judge_or_the_leaders_link_does_not_keep_up(monkeypatch, stage):
    monkeypatch.setattr("p2prl.groups.exchange.SMALL_BYTES", 0)  # groups of real completions are pulled, too
    monkeypatch.setattr("tests.sim.life.NodeConfig", partial(NodeConfig, reward=RewardSection(network=True)))
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.95)  # Most groups have no gradient.

    async def program(swarm: Swarm) -> None:
        if stage == "scoring":
            environment = swarm.lives[0].environment
            score = environment.run_reward_code

            async def slowly(item):
                await asyncio.sleep(0.3 * len(item.completions))
                return await score(item)

            monkeypatch.setattr(environment, "run_reward_code", slowly)
            monkeypatch.setattr(environment, "num_reward_slots", 1)
        versions = await last_versions(swarm, 12, after=20)
        assert mean_of(versions, "wait_s") < 1.0 and mean_of(versions, "age_mean") < 8
        assert mode(bottleneck.stated_in(each.metrics).stage for each in versions) == stage

    scenario = replace(SWARM, pace=replace(PACE, group_s=0.1), learning=replace(LEARNING, scorers=(0,), surplus=256))
    play(scenario if stage == "scoring" else replace(scenario, links={0: Link(down=300)}), program)


@pytest.mark.slow
def test_no_surplus_is_asked_for_while_every_group_has_a_gradient(monkeypatch):
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.5)

    async def program(swarm: Swarm) -> None:
        versions = await last_versions(swarm, 20, after=65)
        assert sum(len(each.screened_out) for each in versions) < sum(len(each.group_ids) for each in versions) / 3
        assert "time to spare" in swarm.lives[0].status().training.advice

    play(replace(SWARM, learning=replace(LEARNING, group_size=8, groups_per_step=8, committee=1)), program)
