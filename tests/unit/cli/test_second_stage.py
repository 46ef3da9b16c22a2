"""A recipe that is written anew continues a run, whatever defaults the two have got."""

import re
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.core.lineage import incompatibility
from p2prl.core.runs import find_run
from p2prl.runtime.paths import Home
from tests.releases.shell import write_model
from tests.unit.cli.test_founders_changes import files as files
from tests.unit.cli.test_founders_changes import found, run
from tests.unit.cli.test_own_data import p2prl

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("prepare_in_process")]
FULL = "--set=learner.training=full"
LORA = "--set=learner.training=lora"
RATE = "--set=learner.learning_rate="


@pytest.fixture(autouse=True)
def model(tmp_path, monkeypatch):
    write_model(tmp_path / "model")
    monkeypatch.setattr("p2prl.operations.defaults.training_choice.SENDABLE", 0)  # So this tiny model gets an adapter.
    monkeypatch.setattr("p2prl.operations.new_recipe.first_look", lambda *_, **__: None)
    monkeypatch.setattr("p2prl.operations.successor._check_runs_here", lambda *_: None)


def write_stages(first, second):
    options = ("--model", "folder:model", "--no-try")
    parent = found(*options, *first)
    run("recipe", "new", "hard", "--env", "more.jsonl", *options, *second)
    return parent


def continued(*words):
    said = run("recipe", "continue", *words)
    return find_run(Home.locate("home"), "")[0], said


@pytest.mark.parametrize("option", [FULL, "--set=learner.lora.rank=8"])
def test_it_trains_as_the_run_does(option):
    parent = write_stages((option,), ())
    recipe, _ = continued("hard.toml")
    assert recipe.name == "hard" and not incompatibility(parent, recipe)
    for key in ("training", "learning_rate", "committee", "batch_growth"):
        assert getattr(recipe.learner, key) == getattr(parent.learner, key)


@pytest.mark.parametrize("given", [2e-6, 8e-4])
def test_its_rate_is_used_as_given_for_the_runs_adapter(given):
    parent = write_stages((), (f"{RATE}{given}",))
    recipe, said = continued("hard.toml")
    assert (recipe.learner.training, recipe.learner.lora) == ("lora", parent.learner.lora)
    assert recipe.learner.learning_rate == given and ("very slowly" in said) == (given < 1e-5)


def test_a_changed_rate_is_used_as_given_with_a_warning_if_it_is_too_low():
    found("--model", "folder:model", "--no-try")
    recipe, said = continued(f"{RATE}5e-7")
    assert recipe.learner.learning_rate == 5e-7 and "very slowly" in said


@pytest.mark.parametrize(
    ("first", "second", "edit"),
    [
        ((FULL,), (LORA,), ""),
        ((), ("--set=learner.training=full",), ""),
        (("--set=learner.lora.rank=16",), ("--set=learner.lora.rank=4",), ""),
        ((), (), 'training = "full"'),
        ((FULL,), (), "learning_rate = 0.0007"),
    ],
)
def test_what_the_founder_chose_is_never_replaced(first, second, edit):
    write_stages(first, second)
    if edit:
        Path("hard.toml").write_text(re.sub(rf"(?m)^{edit.split()[0]} = .*", edit, Path("hard.toml").read_text()))
    refused = p2prl(Path.cwd(), "recipe", "continue", "hard.toml")
    assert refused.exit_code and "can't continue" in refused.output


def test_a_given_rate_for_an_adapter_never_reaches_all_weights():
    write_stages((FULL,), ())
    assert p2prl(Path.cwd(), "recipe", "continue", "hard.toml", f"{RATE}5e-4").exit_code
    assert continued("hard.toml", f"{RATE}1e-6")[0].learner.training == "full"


def test_evaluations_fit_the_batch_and_a_second_stage_keeps_them():
    options = ("--model", "folder:model", "--no-try")
    parent = found(*options)
    sizes = {}
    for name, setting in (("small", "learner.groups_per_step=2"), ("given", "eval.prompts=20")):
        run("recipe", "new", name, "--env", "rows.jsonl", "--test", "test.jsonl", *options, "--set", setting)
        section = recipes.load(Path(f"{name}.toml")).eval
        sizes[name] = section.prompts, section.completions
    assert sizes["given"] == (20, 0)
    assert 32 <= sizes["small"][0] * sizes["small"][1] < parent.eval.prompts * parent.eval.completions <= 128
    assert continued("small.toml")[0].eval == parent.eval
