"""The Python API without a swarm: reward functions as source, rows, errors, and a node that is attached to."""

import functools
import math
import re
import subprocess
import sys
import xml.dom.minidom
from collections import Counter
from math import sqrt as root

import pytest

import p2prl
from p2prl import recipe as recipes
from p2prl.api.reward_source import reward_module
from p2prl.founder_code.source import outline
from p2prl.telemetry.status import HealthItem, StateStatus, TrainingStatus
from tests.unit.cli.homes import make_home
from tests.unit.web.nodes import served_in_thread, status

NUMBER = re.compile(r"\d+", re.ASCII)
WORDS = {"b", "a", "c"}
LIMITS = {"most": math.inf, "pair": (1, 2.5)}
SEEN = Counter("aab")
twice = lambda value: 2 * value  # noqa: E731


@functools.cache
def digits(text: str) -> int:
    return len(NUMBER.findall(text))


def varied(completions, **kwargs):
    assert xml.dom.minidom.parseString("<a/>")
    return [root(twice(digits(text))) + SEEN["a"] + (text in WORDS) + min(LIMITS["most"], 1) for text in completions]


def scaled_by(factor):
    def scaled(completions, **kwargs):
        return [factor * digits(text) for text in completions]

    return scaled


def test_reward_functions_take_their_imports_constants_and_helpers_along():
    functions = [varied, scaled_by(3)]
    source = reward_module(functions).source
    assert outline(source.encode(), "rewards.py").functions == ("varied", "scaled")
    assert "set(['a', 'b', 'c'])" in source and "pytest" not in source and "import xml.dom.minidom" in source
    scope = {}
    exec(source, scope)
    for function in functions:
        assert scope[function.__name__](["1 and 22", "a"]) == function(["1 and 22", "a"])


def uses(value):
    def reward(completions, **kwargs):
        return [value]

    return reward


@pytest.mark.parametrize(
    "rewards, cause",
    [
        ([uses(object())], "uses? value, a object"),
        ([3], "not a reward"),
    ],
)
def test_rewards_that_cannot_travel_are_refused(rewards, cause):
    with pytest.raises(p2prl.ConfigError, match=cause):
        reward_module(rewards)


@pytest.mark.parametrize(
    "over, cause",
    [
        ({"train": ["2+2="]}, "row 0 is a str"),
        ({"train": {"train": [], "test": []}}, "one split"),
        ({"train": [{"prompt": "1+1=", "image": object()}]}, "row 0 can't be written"),
        ({"train": "addition", "settings": {"learner.learning_rat": 1e-4}}, "learning_rate"),
    ],
)
def test_bad_input_raises_its_cause_and_leaves_no_file(tmp_path, over, cause):
    with pytest.raises(p2prl.ConfigError, match=cause):
        p2prl.make_recipe("sums", model="builtin:addition", folder=tmp_path / "out", home=tmp_path / "home", **over)
    assert not list((tmp_path / "out").iterdir())


@pytest.mark.slow
def test_a_recipe_has_the_rows_weights_and_settings_that_it_was_given(tmp_path):
    rows = ({"prompt": f"{number}+1=", "answer": str(number + 1)} for number in range(10, 30))
    path = p2prl.make_recipe(
        "sums",
        model="builtin:addition",
        train=rows,
        test=[{"prompt": "50+1=", "answer": "51"}],
        rewards=[varied, scaled_by(2)],
        reward_weights=[1, -0.5],
        settings={"sampling.stop": ['"', "é"], "objective.clip": None},
        trust_code=False,
        folder=tmp_path,
        home=tmp_path / "home",
    )
    recipe = recipes.load(path)
    assert (recipe.reward.functions, recipe.reward.weights) == (("varied", "scaled"), (1.0, -0.5))
    assert recipe.sampling.stop == ('"', "é") and recipe.objective.clip is None
    assert "def scaled" in (tmp_path / recipe.reward.file).read_text()


def test_a_node_that_does_not_start_raises_its_error(tmp_path):
    with pytest.raises(p2prl.ConfigError, match="did you mean 'addition'"):
        p2prl.start("additon", home=tmp_path)
    with pytest.raises(p2prl.NoDaemon):
        p2prl.attach(tmp_path)


def test_an_attached_node_is_read_and_left_running(tmp_path, capsys):
    with served_in_thread(tmp_path) as served:
        with p2prl.attach(tmp_path) as node:
            assert node.wait_for_version(42).node.name == "quiet-otter"
            assert node.invite().startswith("p2prl://7c1e") and len(node.peers()) == 3
            with pytest.raises(TimeoutError, match="no version 43"):
                node.wait_for_version(43, timeout_s=0.0)
        with pytest.raises(p2prl.P2prlError, match="attach"):
            p2prl.start("addition", home=tmp_path)
        assert served.node.stopped == []
    assert "version 42 of 42: reward 0.81" in capsys.readouterr().err


def test_a_wait_ends_when_the_node_gives_up_a_successor_or_the_run_has_ended(tmp_path, monkeypatch):
    monkeypatch.setattr("p2prl.api.node.call", lambda *args: p2prl.Successor("ab" * 32, 42, (), None))
    with served_in_thread(tmp_path) as served:
        make_home(tmp_path)  # it has chosen its first recipe, as after a successor has failed to start
        health = (HealthItem(code="successor", message="in any words"),)
        served.node.status = status(health=health, state=StateStatus(reasons=("finished",)))
        with pytest.raises(p2prl.P2prlError, match="in any words"):
            p2prl.attach(tmp_path).continue_with(best=True)
        with pytest.raises(p2prl.ConfigError, match="last_version"):
            p2prl.attach(tmp_path).wait_for_version(43)


def test_a_wait_for_the_last_version_ends_when_larger_batches_have_finished_the_epochs(tmp_path, monkeypatch):
    ended = status(training=TrainingStatus(step=25, last_version=40), state=StateStatus(reasons=("finished",)))
    monkeypatch.setattr(p2prl.Node, "status", lambda self: ended)
    assert p2prl.Node(tmp_path).wait_for_version(40).training.step == 25


def test_a_wait_shows_the_time_left_and_ends_with_the_score(tmp_path, monkeypatch, capsys):
    unscored = TrainingStatus(step=40, eval_pending=40)
    scored = TrainingStatus(step=40, eval_reward=0.5, eval_version="40", eval_functions={"right": (0.25, None)})
    stages = iter([TrainingStatus(step=10, reward_mean=0.1, step_s=20.0), unscored, unscored, scored])
    monkeypatch.setattr("p2prl.api.node.POLL_S", 0)
    monkeypatch.setattr(p2prl.Node, "status", lambda self: status(training=next(stages, unscored)))
    assert p2prl.Node(tmp_path).wait_for_version(40).training == scored
    printed = capsys.readouterr().err
    assert "10 min left" in printed and "right 0.250" in printed
    assert p2prl.Node(tmp_path).wait_for_version(40, timeout_s=0).training == unscored


def test_a_wait_outlasts_a_judges_outage_but_not_reward_code_that_keeps_failing(tmp_path, monkeypatch):
    health = (HealthItem(code="reward_failed", level="error", message="NameError: count"),)
    steps = iter([1, 1, 2])
    monkeypatch.setattr("p2prl.api.node.POLL_S", 0)
    monkeypatch.setattr("p2prl.api.node.BROKEN_REWARD_S", 0)
    monkeypatch.setattr(
        p2prl.Node, "status", lambda _: status(health=health, training=TrainingStatus(step=next(steps, 0)))
    )
    assert p2prl.Node(tmp_path).wait_for_version(2).training.step == 2
    with pytest.raises(p2prl.P2prlError, match="NameError: count"):
        p2prl.Node(tmp_path).wait_for_version(2, progress=False)


def test_the_api_loads_no_torch():
    script = "import sys; from p2prl import *; import p2prl.node.storage.stored_versions; print('torch' in sys.modules)"
    assert (
        subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True).stdout == "False\n"
    )
