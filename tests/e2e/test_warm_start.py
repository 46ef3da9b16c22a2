"""A model that never earns a reward is told what helps, and then learns from a few demonstrations on real nodes."""

import json
from pathlib import Path

import pytest

import p2prl
from tests import tiny_model
from tests.e2e.test_python_api import LOCAL
from tests.e2e.test_report import command

pytestmark = pytest.mark.slow
SETTINGS = {"sampling.max_new_tokens": 4, "learner.groups_per_step": 4, "learner.last_version": 2, "eval.every": 50}
ROWS = [{"prompt": f"w{number} w3", "answer": "w7 w8"} for number in range(10, 130)]


def test_a_stuck_run_goes_on_with_demonstrations_that_a_friends_learner_fetches(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = tiny_model.make(tmp_path / "model")
    recipe = p2prl.make_recipe("case", model=model, train=ROWS, settings=SETTINGS, home="home")
    with p2prl.start(recipe, home="home", config=LOCAL) as founder:
        founder.wait_for_version(2)
    assert "--demonstrations" in command("p2prl report")
    assert "--demonstrations" in command("p2prl recipe try RECIPE --prompts 8")

    options = {
        "demonstrations": ROWS[:40],
        "settings": SETTINGS | {"learner.last_version": 8, "learner.max_age": 2, "warm_start.learning_rate": 2e-3},
    }
    second_stage = p2prl.make_recipe("case", model=model, train=ROWS, home="home", **options)
    founder.continue_with(second_stage, version=0)
    with p2prl.start(second_stage, home="home", config=LOCAL | {"node.role": "rollout"}) as founder:
        assert "the warm start, is not trained yet" in founder.report().summary
        with p2prl.start(founder.invite(), home="friend", config=LOCAL) as friend:
            friend.wait_for_version(8, timeout_s=120)
            founder.wait_for_version(8, timeout_s=120)
        assert "after the warm start" in command("p2prl status")
    report = founder.report()
    warm_start = report.warm_start.change
    assert warm_start.before == 0 and warm_start.after > 0.3 and report.changes[0].before == warm_start.after
    assert founder.evaluate(1, against=0, greedy=True).difference.reward > 0.9
    assert {each.before.step for each in report.examples} <= {1}, "those of version 0 would all differ"
    command("p2prl weights gc")
    command("p2prl export warm --version 1")
    assert "no reinforcement learning" in Path("warm/README.md").read_text()
    command("p2prl export out")
    assert "supervised warm start | version 1" in Path("out/README.md").read_text()
    assert json.loads(command("p2prl report --json"))["warm_start"]["step"] == 1
