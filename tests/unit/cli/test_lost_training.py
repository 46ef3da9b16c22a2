"""`recipe continue` asks a person and stops a script where its start may discard training."""

import pytest
from click.testing import CliRunner

from p2prl.cli.main import group
from p2prl.cli.recipe import successor
from p2prl.cli.swarm import consent
from p2prl.core.lineage import Lineage
from p2prl.core.members import Members
from p2prl.runtime.identity import Identity
from tests.unit.cli.homes import RECIPE, add_versions, make_home

HEALTHY = {2: 0.6, 5: 0.7}
COLLAPSED = {2: 0.68, 5: 0.05}


@pytest.fixture
def home(tmp_path):
    made = make_home(tmp_path / "home")
    Identity.create(made.identity)
    return made


def train(home, scores):
    def scored(step):
        told = {"eval_step": float(step), "eval_reward": scores.get(step), "eval_error": 0.02, "eval_base": 0.1}
        return {"metrics": told if step in scores else {}}

    add_versions(home, 5, (5,), deltas=True, over=scored)


def add_friend(home, tmp_path):
    friend = Identity.create(tmp_path / "friend.key").peer_id
    Members(home, RECIPE.root_id).found(Identity.load(home.identity), 1.0, b"", keep=[friend])


@pytest.fixture
def run(home, monkeypatch):
    """Continue the run, as a script unless something is `typed`. Return the successor's start or None, and the output."""

    def run(*words, typed=None):
        monkeypatch.setattr(consent, "is_interactive", lambda: typed is not None)
        command = ["--home", str(home.state.parent), "recipe", "continue", "--set", "learner.last_version=500", *words]
        result = CliRunner().invoke(group, command, input=typed, catch_exceptions=False)
        starts = [link.recipe.start.step for link in Lineage(RECIPE, home).links.values()]
        assert (result.exit_code == 0) == (bool(starts) or "--dry-run" in words)
        return starts[0] if starts else None, result.output

    return run


@pytest.mark.parametrize(
    ("words", "typed", "start", "is_asked"),
    [
        ((), None, None, False),
        (("--yes",), None, 5, False),
        ((), "\n", None, True),
        ((), "y\n", 5, True),
        (("--yes",), "", 5, False),
        (("--dry-run",), "", None, False),
    ],
)
def test_a_start_after_a_collapse(home, run, words, typed, start, is_asked):
    train(home, COLLAPSED)
    started, output = run(*words, typed=typed)
    assert (started, "[y/N]" in output) == (start, is_asked)
    assert "clearly worse than version 2" in output and "Take the best with --best" in output


@pytest.mark.parametrize(
    ("scores", "words", "start"), [(HEALTHY, (), 5), (COLLAPSED, ("--best",), 2), (COLLAPSED, ("--version", "5"), 5)]
)
def test_a_good_start_or_a_named_one_needs_no_word(home, run, scores, words, start):
    train(home, scores)
    started, output = run(*words, typed="")
    assert started == start and "!" not in output


@pytest.mark.parametrize(("words", "typed", "start"), [((), "n\n", None), ((), None, None), (("--best",), None, 5)])
def test_members_may_have_trained_on_while_the_node_was_stopped(home, run, tmp_path, words, typed, start):
    train(home, HEALTHY)
    add_friend(home, tmp_path)
    home.node_file.write_text('{"pid": 1, "url": "http://127.0.0.1:1"}')  # A power cut leaves this file behind.
    (home.state / "api.token").write_text("token")
    started, output = run(*words, typed=typed)
    assert started == start and "may have trained on" in output
    assert ("--yes" in output and "--version 5" in output) == (start is None)


@pytest.mark.parametrize(
    ("swarm", "step", "start"), [(RECIPE.swarm_id.hex(), 50, None), (RECIPE.swarm_id.hex(), 6, 5), ("00", 50, 5)]
)
def test_a_running_node_may_not_have_caught_up(home, run, monkeypatch, swarm, step, start):
    train(home, HEALTHY)
    monkeypatch.setattr(successor, "steps_of_members", lambda home: {swarm: step})
    started, output = run(typed="n\n")
    assert (started, "A member has version 50" in output) == (start, start is None)


def test_the_best_weights_may_be_on_another_disk(home, run):
    add_versions(home, 5, (5,), over=lambda step: {"metrics": {"eval_step": float(step), "eval_reward": 1 / step}})
    started, output = run("--best")
    assert started == 5 and "its weights are not here" in output
