"""Swarms whose reward code calls a judge that is slow or down, in virtual time."""

import asyncio

import pytest

from p2prl.evaluation.loops import judge_check
from p2prl.founder_code.totals import combine, unscored
from p2prl.trust.store import Standing
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_ports import ScriptedEnvironment
from tests.sim.swarm import play

pytestmark = pytest.mark.slow


class Judge:
    """`fails(item)` decides whether a call raises. Rewards are multiplied by `factor`, and get `bonus(item)`."""

    call_s = 0.0
    factor = 1.0
    num_calls = 0

    def fails(self, item):
        return False

    def bonus(self, item):
        return 0.0


@pytest.fixture
def judge(monkeypatch):
    judge = Judge()

    async def run_reward_code(self, item):
        judge.num_calls += 1
        await asyncio.sleep(0.005 + judge.call_s)
        if judge.fails(item):
            return unscored(len(item.completions), 1, "f raised OSError: 503")
        values = [(judge.factor * reward + judge.bonus(item),) for reward in self._grader.check(item).rewards]
        return combine(values, [""] * len(values), [1.0])

    monkeypatch.setattr(ScriptedEnvironment, "run_reward_code", run_reward_code)
    return judge


def scenario(num_nodes, batch, num_learners=1, step_s=10.0, **numbers):
    numbers |= {"groups_per_step": batch, "max_in_flight": 2 * batch, "longest_wait_s": 30.0, "max_age": 256}
    learning = Learning(scorers=tuple(range(num_learners)), **numbers)
    pace = Pace(step_s=step_s, generate_s=step_s)
    return Scenario(
        num_nodes,
        1e5,
        1,
        pace=pace,
        learning=learning,
        num_learners=num_learners,
        knows_workers=True,
        polls_rarely=True,
    )


def notices(swarm):
    return {notice.code for life in swarm.lives.values() for notice in life.status().health}


def dropped(swarm):
    return {each.group for each in swarm.recorder.given_up if each.reason == "unscored"}


def test_a_judge_at_two_seconds_costs_little_and_a_slower_one_is_named(judge):
    async def program(swarm):
        rates = {}
        for judge.call_s in (0.0, 2.0, 30.0):
            await asyncio.sleep(40)
            began = swarm.now
            await asyncio.sleep(120)
            assert ("reward_slow" in notices(swarm)) == (judge.call_s == 30.0)
            if judge.call_s < 30.0:
                first, *later = (version for version in swarm.chain() if version.at > began)
                rates[judge.call_s] = 60 * sum(len(version.groups) for version in later) / (later[-1].at - first.at)
        print(f"groups a minute, by seconds a call: {rates}")
        assert rates[2.0] >= 0.8 * rates[0.0]

    play(scenario(3, 32), program)


def test_groups_outlast_an_outage_and_calls_back_off(judge):
    async def program(swarm):
        await asyncio.sleep(60)
        judge.fails = lambda item: True
        judge.num_calls = 0
        await asyncio.sleep(600)
        assert judge.num_calls < 32 and "reward_failed" in notices(swarm)
        judge.fails = lambda item: False
        assert await swarm.until(lambda: len(swarm.trained_by(660)) == 2, 120)
        assert not dropped(swarm)

    play(scenario(2, 8), program)


def test_groups_that_always_fail_are_dropped_even_if_no_others_wait(judge):
    async def program(swarm):
        good = set()
        judge.fails = lambda item: good.add(item.completions)
        await asyncio.sleep(60)
        judge.fails = lambda item: item.completions not in good
        assert await swarm.until(lambda: dropped(swarm), 90)

    play(scenario(1, 4), program)


def test_new_keys_whose_groups_time_out_cause_no_setback_unless_the_judge_is_down(judge, monkeypatch):
    async def fail_one_by_one(self, item):
        """Calls end ten seconds apart, and a probe waits for those that began before it."""
        async with one_at_a_time:
            await asyncio.sleep(10)
            return await run_reward_code(self, item)

    async def program(swarm):
        good = set()
        judge.fails = lambda item: good.add(item.completions)
        assert await swarm.until(lambda: swarm.chain(), 90)
        fitness = swarm.lives[0].context.fitness
        monkeypatch.setattr(Standing, "is_new", True)
        monkeypatch.setattr(ScriptedEnvironment, "run_reward_code", fail_one_by_one)
        judge.fails = lambda item: item.completions not in good
        assert not await swarm.until(lambda: fitness.num_setbacks, 150, 1.0)
        good.clear()
        assert await swarm.until(lambda: fitness.num_setbacks, 600, 1.0)

    one_at_a_time, run_reward_code = asyncio.Lock(), ScriptedEnvironment.run_reward_code
    play(scenario(2, 4), program)


def test_a_judge_that_pays_nothing_while_it_is_down_gets_no_leader_stopped(judge):
    async def program(swarm):
        await asyncio.sleep(60)
        judge.factor = 0.0
        await asyncio.sleep(100)
        assert "reward_changed" in notices(swarm)
        assert not notices(swarm) & {"stopped_learner", "doubtful_versions"}
        judge.factor = 1.0
        assert await swarm.until(lambda: "reward_changed" not in notices(swarm), 90, 2.0)

    play(scenario(3, 4, num_learners=3, step_s=2.0, eval_prompts=32, eval_every=4), program)


def test_a_reward_that_follows_a_schedule_is_not_taken_for_another_judge(judge, monkeypatch):
    compared = []
    compare = judge_check.compare
    monkeypatch.setattr(judge_check, "compare", lambda *pairs: compared.append(compare(*pairs)) or compared[-1])
    judge.bonus = lambda item: 10.0 * item.step

    async def program(swarm):
        assert await swarm.until(lambda: compared, 300, 1.0)
        assert len(swarm.chain()) >= 3 and not compared[0].differs

    play(scenario(2, 4, num_learners=2, step_s=2.0), program)
