"""`plan --workers`, the status's line on what limits a run, and which new recipes use a surplus."""

import json
import re
from datetime import UTC, datetime
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.harness.report import read_lines
from benchmarks.swarms import sharing
from p2prl import recipe as recipes
from p2prl.allocation import bottleneck
from p2prl.cli.main import group
from p2prl.cli.recipe.plan import _speed_up_text
from p2prl.cli.render import status_text
from p2prl.models.shape import MODELS
from p2prl.operations.defaults.gpus import hypothetical_hardware
from p2prl.operations.speed_up import predict
from p2prl.planning.machine import make_plan
from p2prl.telemetry.status import GivenStatus, Status, TrainingStatus
from tests.unit.cli.test_recipe_command import made_from


def test_workers_help_until_the_learner_is_the_limit_whatever_the_surplus(tmp_path):
    factors = {}
    for surplus in (1, 32):
        recipe = recipes.load(made_from(tmp_path, "qwen-five-tasks", f"learner.surplus={surplus}"))
        plan = make_plan(recipe, next(iter(MODELS.values())), hypothetical_hardware("24GB"))
        factors[surplus] = [predict(recipe, plan, num).factor for num in (1, 8, 64, 10**6)]
        assert factors[surplus] == sorted(factors[surplus]) and factors[surplus][0] > 1
    assert factors[1][-1] == pytest.approx(plan.alone_s / max(plan.learn_s, plan.publish_s))
    assert factors[32] == factors[1]


@pytest.mark.parametrize("surplus", [4, "auto"])
def test_a_crowd_gains_most_where_few_groups_teach(surplus):
    recipe = sharing.recipe_of(sharing.CASES["4x4090-long"])
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"surplus": surplus})})
    plan = make_plan(recipe, sharing.SHAPE, hypothetical_hardware("24GB"))
    assert all(factor <= 1.1 * 4 for _, factor in predict(recipe, plan, 3).by_gradient_share), "four machines"
    crowd = predict(recipe, plan, 100)
    factors = dict(crowd.by_gradient_share)
    assert crowd.unshared_factor < factors[0.25] < factors[0.05] < 20
    assert f"{factors[0.05]:.1f} times if 5% do" in _speed_up_text(recipe, crowd)


def test_plan_shows_the_speed_up(tmp_path):
    path = made_from(tmp_path, "addition", "learner.surplus=32")
    words = ["--home", str(tmp_path), "plan", str(path), "--workers", "40"]
    assert "with 40 such workers, the swarm trains on about" in CliRunner().invoke(group, words).output
    shown = json.loads(CliRunner().invoke(group, [*words, "--json"]).stdout)["speed_up"]
    assert shown["factor"] > 1


@pytest.mark.parametrize(
    ("setting", "surplus"),
    [
        ("learner.screening=2", 2),
        ("learner.surplus=1", 1),
        ("learner.fill_step=true", "auto"),
        ("sampling.by_difficulty=true", "auto"),
        ("sampling.hard_group_size=16", "auto"),
    ],
)
def test_a_new_recipe_has_a_surplus_in_place_of_the_retired_keys(tmp_path, setting, surplus):
    path = made_from(tmp_path, "smollm2-chain-sum", setting)
    assert recipes.load(path).learner.surplus == surplus
    assert not re.search("screening|fill_step|by_difficulty|hard_group_size", path.read_text())


@pytest.mark.parametrize(("num_steps", "text"), [(1, "step"), (3, "3 steps"), (0, "steps")])
def test_the_status_says_how_many_steps_a_share_covers(num_steps, text):
    given = GivenStatus(use="used", share=0.5, share_steps=num_steps)
    assert f"of the data in the last {text}\n" in status_text(Status(given=given), datetime.now(UTC))


def test_the_status_says_what_limits_the_run_once_that_is_known():
    training = TrainingStatus(bottleneck="scoring", advice="the leader needs more cores")
    now = datetime.now(UTC)
    assert "limit     scoring sets the pace: the leader needs more cores\n" in status_text(
        Status(training=training), now
    )
    assert "limit" not in status_text(Status(), now)


def test_the_prediction_is_near_the_simulated_swarms():
    results = [
        each
        for each in read_lines(Path(sharing.__file__).parents[1] / "results/sharing.jsonl", sharing.Result)
        if each.predicted
    ]
    assert len(results) > 5
    for result in results:
        # The prediction leaves out that workers fall behind on a line that needs longer for a version than a step takes.
        error = 0.3 if result.case == "2-mbit" else 0.2
        assert sharing.predicted(sharing.CASES[result.case]) == pytest.approx(result.sharing, rel=error), result.case


@pytest.mark.parametrize(("last_version", "is_short"), [(5, True), (10**6, False)])
def test_plan_says_when_a_run_is_too_short_to_gain(tmp_path, last_version, is_short):
    path = made_from(tmp_path, "addition", f"learner.last_version={last_version}")
    words = ["--home", str(tmp_path), "plan", str(path), "--workers", "3"]
    assert ("too short" in CliRunner().invoke(group, words).output) == is_short
    alone_s, together_s = json.loads(CliRunner().invoke(group, [*words, "--json"]).stdout)["speed_up"]["run_s"]
    assert (together_s < alone_s) != is_short


def test_plan_and_status_tell_more_rollouts_from_more_steps():
    recipe = sharing.recipe_of(sharing.CASES["16x3060"])
    many = predict(recipe, make_plan(recipe, sharing.SHAPE, hypothetical_hardware("12GB")), 31)
    assert many.factor == pytest.approx(many.num_groups / 16 * many.step_factor) and many.num_groups > 16
    text = status_text(Status(training=TrainingStatus(speed_up=2.6, step_speed_up=1.3)), datetime.now(UTC))
    assert "2.6 times as many groups that teach" in text and "1.3 times as many steps" in text
    assert "as many groups" not in status_text(Status(training=TrainingStatus(speed_up=0.1)), datetime.now(UTC))


@pytest.mark.parametrize(
    ("founder", "members", "is_told"), [("", "roster", False), ("F", "roster", True), ("F", "any", False)]
)
def test_plan_says_that_a_public_swarms_volunteers_share_no_steps(founder, members, is_told):
    recipe = sharing.recipe_of(sharing.CASES["4x4090"])
    four = predict(recipe, make_plan(recipe, sharing.SHAPE, hypothetical_hardware("24GB")), 3)
    learner = recipe.learner.model_copy(update={"founder": founder, "members": members})
    text = _speed_up_text(recipe.model_copy(update={"learner": learner}), four)
    assert 1 < four.unshared_factor < four.factor
    assert f"about {four.unshared_factor if is_told else four.factor:.1f} times" in text.strip().splitlines()[0]
    assert ("swarm accept" in text) == is_told


def test_the_status_asks_for_no_workers_shortly_before_the_end():
    limit = bottleneck.BOTTLENECKS[bottleneck.GENERATION]
    assert ["more workers" in bottleneck.advice(limit, left_s, 5.0) for left_s in (None, 900.0, 20.0)] == [
        True,
        True,
        False,
    ]
