"""All that acts on a run by itself, under rewards whose level means different things. Nothing may harm a run that learns."""

import random
from functools import partial
from unittest import mock

import pytest

from p2prl.config import NodeConfig, RewardSection
from p2prl.evaluation.diagnosis import ABOUT_THE_MODEL
from p2prl.node.report import make_report
from p2prl.step_records import RESTORED_STEP
from p2prl.trust.reward_evidence import RewardEvidence
from tests.sim.programs import health, scenario
from tests.sim.scenarios import Pace
from tests.sim.swarm import play
from tests.sim.taught import Pupil, rewards_of, stored

pytestmark = pytest.mark.slow
KINDS = ["plain", "shifted", "scaled", "ranking", "mixed scales", "failing judge"]
LAST = 40
COLLAPSE = 22


def train(pupil, check, is_public=False, **values):
    async def program(swarm):
        assert await swarm.until(lambda: swarm.lives and swarm.best().head.step >= LAST, 900, 1.0), health(swarm, 0)
        check(swarm)

    values = {"group_size": 8, "groups_per_step": 4, "max_age": 4, "eval_prompts": 24, "eval_every": 4} | values
    plan = scenario(2, 2 * is_public, Pace(step_s=2.0, generate_s=0.25), scorers=(0, 1), **values)
    with pupil.in_swarms():
        play(plan, program)


def restored(swarm):
    return [each.manifest.metrics[RESTORED_STEP] for each in swarm.chain() if RESTORED_STEP in each.manifest.metrics]


def suspicions(swarm):
    return [
        each for life in swarm.lives.values() for each in life.stores.evaluation.scores.suspects if each.has_collapsed
    ]


@pytest.mark.parametrize("is_public", [False, True], ids=["friends", "public"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_run_that_learns_is_left_to_learn(kind, is_public):
    pupil = Pupil(rewards_of(kind, random.Random(f"{kind} {is_public}")))

    def check(swarm):
        assert not restored(swarm) and not suspicions(swarm)
        steps = range(1, LAST + 1)
        assert pupil.chance(LAST) > 0.98
        assert max(pupil.log_odds[step] for step in steps) - pupil.log_odds[LAST] < 1
        # By chance, a batch of mixed scales has only solved groups of the larger one, and wrong answers of the smaller.
        max_explored = {"plain": LAST, "shifted": LAST, "scaled": LAST, "mixed scales": 2}.get(kind, 0)
        assert sum(bool(pupil.explored[step]) for step in steps[8:]) <= max_explored
        versions = stored(swarm, swarm.leader())
        report = make_report(versions)
        codes = {each.code for each in report.findings}
        assert codes.isdisjoint({*ABOUT_THE_MODEL, "exploring_costs", "reward_may_be_relative"})
        assert (report.verdict == "improved") == (kind != "ranking") == ("reward_relative" not in codes)
        assert not versions.worse_than_best(versions.head.step)
        assert versions.best()[0] in versions.steps_here() or versions.kept_best()
        assert any("may not be the best" in each for each in versions.best_warnings()) == (kind == "ranking")

    train(pupil, check, is_public)


@pytest.mark.parametrize("kind", KINDS)
def test_a_collapse_is_undone_if_the_reward_is_absolute(kind):
    pupil = Pupil(rewards_of(kind, random.Random(kind)), COLLAPSE)

    def check(swarm):
        if kind == "ranking":
            assert not restored(swarm)
            assert all("recovery" in health(swarm, number)["reward_relative"] for number in swarm.lives)
        else:
            assert len(restored(swarm)) == 1 and pupil.chance(LAST) > 0.9

    train(pupil, check)


@pytest.mark.parametrize("kind", ["plain", "shifted", "scaled"])
def test_rewards_that_pass_or_fail_are_still_explored(kind):
    pupil = Pupil(rewards_of(kind, random.Random(kind)), log_odds={0: -2.5})
    train(pupil, lambda swarm: None, eval_prompts=0)
    assert any(pupil.explored.values()) and pupil.chance(LAST) > 0.95


def test_answers_that_are_longer_than_labels_are_not_explored(monkeypatch):
    monkeypatch.setattr("p2prl.learning_signal.LABEL_TOKENS", 1)
    pupil = Pupil(rewards_of("plain", random.Random("plain")), log_odds={0: -2.5})
    train(pupil, lambda swarm: None, eval_prompts=0)
    assert not any(pupil.explored.values())


@pytest.mark.parametrize("kind", ["plain", "ranking"])
def test_a_judge_that_may_cost_money_gets_no_further_calls_and_the_founder_learns_what_is_off(kind):
    pupil = Pupil(rewards_of(kind, random.Random(0)))

    def check(swarm):
        assert not restored(swarm) and pupil.chance(LAST) > 0.98 and not any(pupil.explored.values())
        assert "recovery" in (warning := health(swarm, 0)["reward_may_be_relative"]) and "eval.completions=1" in warning

    with (
        mock.patch("tests.sim.life.NodeConfig", partial(NodeConfig, reward=RewardSection(network=True))),
        mock.patch.object(RewardEvidence, "begin_probe") as probe,
        mock.patch.object(RewardEvidence, "begin_repeat") as repeat,
    ):
        train(pupil, check)
    assert not probe.called and not repeat.called
