"""Held-out scores in whole swarms with reward code, in virtual time."""

import asyncio
from collections import Counter

import pytest
from msgspec.structs import replace

from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.evaluation.best import find_best
from p2prl.founder_code.totals import combine, unscored
from p2prl.recipe import REVISION
from tests.sim import scripted_engine
from tests.sim import swarm as swarms
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_ports import ScriptedEnvironment

pytestmark = pytest.mark.slow
LAST = 10
LEARNING = Learning(scorers=(0,), group_size=3, groups_per_step=2, eval_prompts=16, eval_every=4, last_version=LAST)


@pytest.fixture
def play(monkeypatch):
    """Play two nodes whose test set has 100 rows. `other` gives a group's second reward, or None for a failure."""
    recipe_of = swarms.recipe_of
    start = ScriptedEnvironment.start

    def run(program, other, best_by="", num_learners=0):
        def recipe(*args):
            plain = recipe_of(*args)
            reward = plain.reward.model_copy(update={"functions": ("right", "other")})
            section = plain.eval.model_copy(update={"best_by": best_by})
            return plain.model_copy(update={"revision": REVISION, "reward": reward, "eval": section})

        async def with_rows(self):
            self.ready = replace(await start(self), num_held_out=100)
            return self.ready

        async def reward_code(self, item):
            rights = self._grader.check(item).rewards
            if (value := other(item, rights)) is None:
                return unscored(len(rights), 2, "other raised OSError")
            return combine([(right, value) for right in rights], [""] * len(rights), [1.0, 1.0])

        monkeypatch.setattr(swarms, "recipe_of", recipe)
        monkeypatch.setattr(ScriptedEnvironment, "start", with_rows)
        monkeypatch.setattr(ScriptedEnvironment, "run_reward_code", reward_code)
        learning = replace(LEARNING, scorers=tuple(range(num_learners or 1)))
        pace = Pace(step_s=3.0, generate_s=0.5)
        swarms.play(Scenario(2, 600.0, learning=learning, pace=pace, num_learners=num_learners), program)

    return run


async def ended(swarm):
    """Return the nodes' statuses, once all have the last score."""

    def all_know():
        return [LAST in life.stores.evaluation.history.reliable() for life in swarm.lives.values()] == [True, True]

    assert await swarm.until(all_know, 300)
    await asyncio.sleep(3)
    return [life.status() for life in swarm.lives.values()]


def problems(status):
    return {item.code: f"{item.message}; {item.fix}" for item in status.health}


def test_evaluations_and_cross_checks_get_whole_groups_of_one_sample_at_one_step(play):
    items = []

    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.best().head.step == 5, 100)
        assert swarm.lives[swarm.leader()].status().training.time_left_s == pytest.approx(15, rel=0.5)
        for status in await ended(swarm):
            assert status.training.eval_functions["other"] == (1.0, 1.0)
            assert status.training.eval_pending is None
            assert problems(status).keys() == {"flat_reward_function"}
            assert "from other," in problems(status)["flat_reward_function"]

    play(program, lambda item, rights: items.append(item) or item.step / LAST, num_learners=2)
    assert {len(item.completions) for item in items} == {3}
    rows = {item.index - HELD_OUT_FROM for item in items if item.index >= HELD_OUT_FROM}
    assert len(rows) == 16 and max(rows) > 75


def test_friends_are_warned_of_a_collapse_that_another_function_hides(play, monkeypatch):
    monkeypatch.setattr(scripted_engine, "quality", lambda step: 0.5 + step / 10 if step <= 4 else 0.05)

    async def program(swarm):
        for status in await ended(swarm):
            assert status.training.eval_reward > status.training.eval_base
            assert status.training.best_step == 4 and "version 4," in problems(status)["score_collapsed"]
        assert find_best(swarm.lives[0].context.home.states).version.step == 4

    play(program, lambda item, rights: 3 - sum(rights), best_by="right")


def test_an_evaluation_that_lost_most_groups_is_repeated_at_once(play):
    calls = Counter()

    def other(item, rights):
        calls[item.index] += 1
        return None if item.index >= HELD_OUT_FROM and calls[item.index] in (2, 3) and not all(rights) else 0.0

    async def program(swarm):
        await ended(swarm)
        scores = swarm.lives[0].stores.evaluation.history.scores
        assert {step: score.unscored for step, score in scores.items()} == dict.fromkeys((0, 4, 8, LAST), 0)

    play(program, other)


@pytest.mark.parametrize("restarts", [False, True])
def test_survivors_of_a_long_outage_never_win_and_the_last_version_is_scored_after_it(play, restarts):
    outage = []

    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.best().head.step == 7, 100)
        outage.append(True)
        await asyncio.sleep(40)
        leader = swarm.lives[0]
        assert leader.status().training.eval_reward == 1.0 and "eval_incomplete" in problems(leader.status())
        assert leader.status().training.best_step == find_best(leader.context.home.states).version.step == 4
        outage.clear()
        if restarts:
            await swarm.kill(0)
            swarm.start(0)
        for status in await ended(swarm):
            assert status.training.eval_reward < 0.9 and "eval_incomplete" not in problems(status)

    play(program, lambda item, rights: None if outage and item.index >= HELD_OUT_FROM and not all(rights) else 0.0)
