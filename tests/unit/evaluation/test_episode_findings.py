"""What the stored history shows about an agent's crashes, its limits and its use of tools."""

import random

import pytest

from p2prl.evaluation.diagnosis import diagnose
from p2prl.evaluation.diagnosis.facts import RunFacts, Step
from p2prl.founder_code import endings
from p2prl.founder_code.endings import Episode
from tests.drawn_runs import RECIPE


def findings(metrics_at, num_steps=40, max_turns=5):
    recipe = RECIPE.model_copy(update={"environment": RECIPE.environment.model_copy(update={"max_turns": max_turns})})
    steps = [Step(number, {"groups": 8, "reward": 0.5} | metrics_at(number)) for number in range(1, num_steps + 1)]
    return {each.code: each for each in diagnose(RunFacts(recipe, steps=steps))}


def metrics_of(draw):
    groups = [[draw() for _ in range(8)] for _ in range(8)]
    turns, ended_by, _ = zip(*(each for group in groups for each in group), strict=True)
    return endings.summarise(turns, ended_by, 0, 0) | endings.reward_order(groups)


def game(max_turns, skill_at):
    """Eight moves, which end at the first wrong one. The limit gives the lowest reward."""
    rng = random.Random(0)

    def play(skill):
        right = next((move for move in range(8) if rng.random() > skill), 8)
        if right >= max_turns:
            return Episode(max_turns, endings.MAX_TURNS, 0.0)
        return Episode(min(8, right + 1), endings.AGENT, right / 8)

    return findings(lambda step: metrics_of(lambda: play(skill_at(step))), max_turns=max_turns)


def test_a_limit_that_makes_defeat_pay_is_found_after_the_model_has_learned_to_lose():
    found = game(5, lambda step: max(0.6, 0.95 - step / 50))
    assert found.keys() == {"limit_pays_defeat"}
    assert found["limit_pays_defeat"].command.endswith("--version 0 --set environment.max_turns=10")
    assert not game(10, lambda step: 0.95)


def test_a_model_that_learns_to_finish_within_the_limit_is_left_alone():
    rng = random.Random(0)

    def play(step):
        if rng.random() < 0.7 - step / 30:
            return Episode(5, endings.MAX_TURNS, 0.0)
        return Episode(rng.randint(2, 4), endings.AGENT, float(rng.random() < 0.7))

    assert not findings(lambda step: metrics_of(lambda: play(step)))


@pytest.mark.parametrize(("num_crashes", "codes"), [(0, set()), (1, set()), (7, {endings.AGENT_FAILS})])
def test_crashes_are_a_finding_of_a_short_run(num_crashes, codes):
    ended_by = [endings.AGENT_FAILURE] * num_crashes + [endings.AGENT] * (21 - num_crashes)
    assert findings(lambda step: endings.summarise([1] * 21, ended_by, 0, 0), num_steps=6).keys() == codes


def test_failures_that_the_model_has_learned_to_avoid_stay_a_finding():
    def metrics_at(step):
        share = max(0.0, 0.6 - step / 25)
        return {"episode_turns": 1 + share, "agent_failures": share, "reward": 1 - share}

    assert "at first" in findings(metrics_at, 60)[endings.AGENT_FAILS].message


@pytest.mark.parametrize("has_calls", [True, False], ids=["calls", "calls in the text"])
@pytest.mark.parametrize(("first", "last", "is_found"), [(1, 0.03, True), (1, 0, True), (4, 0.9, False), (1, 1, False)])
def test_tools_that_were_given_up_are_a_finding(has_calls, first, last, is_found):
    def metrics_at(step):
        calls = max(last, first * (1 - step / 30))
        return {"episode_turns": 1 + calls} | ({"tool_calls": calls} if has_calls else {})

    assert findings(metrics_at, 60).keys() == ({"tools_given_up"} if is_found else set())


def test_only_a_model_that_never_called_a_tool_is_told_to_learn_the_format():
    assert findings(lambda step: {"episode_turns": 1, "tool_calls": 0}).keys() == {endings.NO_CALLS}
    short = findings(lambda step: {"episode_turns": 1 + (step < 3), "tool_calls": float(step < 3)}, num_steps=6)
    assert short.keys() == {"tools_given_up"}
