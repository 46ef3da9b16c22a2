"""`recipe try` trains and judges a warm start, and the run that follows builds on those weights."""

import json

import pytest

import p2prl
from p2prl.operations.checks.warm_start_trial import LocalWarmStart
from p2prl.recipe.warm_start import Schedule
from tests.e2e.test_python_api import LOCAL
from tests.e2e.test_report import command

ROWS = [
    {"prompt": f"{a}+{b}=", "answer": "555"} for a in range(10, 30) for b in range(10, 14)
]  # The model never writes that.


def correct(completions, answer, **columns):
    return [float(text == right) for text, right in zip(completions, answer, strict=True)]


def tried(rate):
    settings = {"warm_start.learning_rate": rate, "objective.kl_base": 0.04, "eval.prompts": 0}
    settings |= {"learner.last_version": 2, "learner.groups_per_step": 2, "learner.max_age": 1}
    options = {"train": ROWS, "demonstrations": ROWS[:16], "rewards": [correct], "settings": settings}
    recipe = p2prl.make_recipe("case", model="builtin:addition", home="home", **options)
    return recipe, json.loads(command("p2prl recipe try RECIPE --prompts 4 --trust-code --json").splitlines()[-1])


@pytest.mark.slow
def test_a_run_takes_the_tried_warm_start_as_its_version_and_its_reference(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    _, weak = tried(1e-7)
    assert (
        weak["warm_start"]["functions"] == {"correct": 0} and "more epochs would help" in weak["warm_start"]["advice"]
    )
    assert [(each["key"], each["value"]) for each in weak["proposals"]] == [("warm_start.epochs", 6)]

    recipe, good = tried(2e-3)
    assert (
        good["warm_start"]["functions"]["correct"] > 0.5
        and good["warm_start"]["examples"][-1]["answers"][0]["reward"] == 1
    )
    with p2prl.start(recipe, home="home", config=LOCAL, trust_code=True) as node:
        node.wait_for_version(2)
        assert "learned from 2 groups" in command("p2prl status")
        log = command("p2prl logs")
    assert "`recipe try` has trained" in log and "the warm start begins" not in log
    assert next(row["token_kl_base"] for row in node.metrics() if row["step"] == 2) < 1e-6

    command("p2prl recipe continue RECIPE --version 2 --set learner.last_version=3")
    founder = p2prl.start(recipe, home="home", config=LOCAL | {"node.role": "rollout"}, trust_code=True)
    with founder, p2prl.start(founder.invite(), home="friend", config=LOCAL, trust_code=True) as friend:
        friend.wait_for_version(3, timeout_s=120)
    assert friend.metrics()[-1]["token_kl_base"] < 0.1, "a later learner of a successor has fetched the same reference"


@pytest.mark.parametrize(
    ("epochs", "advice"),
    [
        ((0.02, 0.01), "neither"),
        ((0.8, 0.01), "epochs would not"),
        ((2, 0.5), "help most"),
        ((2, 1.5), "epochs would help"),
    ],
)
def test_the_advice_compares_known_rows_with_new_ones(epochs, advice):
    losses = tuple(loss for last in epochs for loss in (9, 9, last))
    assert advice in LocalWarmStart(None, Schedule(3, 2, 1, 1e-3), losses, 1).advice
