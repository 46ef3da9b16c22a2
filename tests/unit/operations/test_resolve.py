"""Each value of a recipe has one rule, and says where it came from."""

import itertools
import json
from pathlib import Path

import pytest
import tomlkit

from p2prl import recipe as recipes
from p2prl.models.shape import SMOLLM2
from p2prl.operations.defaults.facts import Facts, KnownShape
from p2prl.operations.defaults.resolve import AFTER_MODEL, BEFORE_MODEL, SUCCESSOR, Rule, choices_of, resolve
from p2prl.operations.defaults.starters import fresh_document
from p2prl.operations.document import recipe_of
from p2prl.recipe.presets import FOR_HUB
from tests.families import FAMILIES, write
from tests.unit.cli.test_founders_changes import continued, files, found, run  # noqa: F401

RATE = "learner.learning_rate"


def resolved(given, rules=(*BEFORE_MODEL, *AFTER_MODEL)):
    document = fresh_document(FOR_HUB)
    starter = recipe_of(document, FOR_HUB)
    before = tomlkit.dumps(document)
    flags = {"is_fresh": True, "names_model": True}
    facts = Facts(lookups=KnownShape(SMOLLM2), label="mine", source=starter.model.source, **flags)
    draft = resolve(document, starter, given, facts, rules)
    assert tomlkit.dumps(document) == before
    return choices_of(draft, draft.recipe)


@pytest.mark.parametrize("rules", [BEFORE_MODEL, AFTER_MODEL, SUCCESSOR])
def test_no_key_has_two_rules(rules):
    for one, other in itertools.permutations(rules, 2):
        assert not [key for key in one.keys if key in other.keys or key.partition(".")[0] in other.keys]


def test_a_rule_can_set_only_its_own_keys():
    with pytest.raises(AssertionError, match="this rule"):
        resolved({}, [Rule(lambda draft: draft.choose(RATE, 0.1, ""), ("eval.every",))])


def test_a_default_that_a_rule_chose_has_its_reason():
    choices = resolved({})
    for key in (RATE, "learner.training", "learner.lora.rank", "learner.committee", "objective.name"):
        assert choices[key].source == "default" and choices[key].why


@pytest.mark.parametrize(
    ("key", "value"),
    [(RATE, 6e-4), ("learner.training", "full"), ("learner.groups_per_step", 3), ("learner.committee", 2),
     ("learner.max_age", 5), ("learner.compute", "float32"), ("objective.name", "grpo"), ("eval.prompts", 7)],
)  # fmt: skip
def test_no_rule_changes_a_given_value(key, value):
    assert resolved({key: value})[key][:2] == (value, "given")


def sources(name):
    return json.loads(run("recipe", "show", name, "--json"))["sources"]


@pytest.mark.slow
def test_show_explains_a_recipe_its_copy_its_successor_and_an_edit():
    found("--set", f"{RATE}=0.001")
    assert sources("mine.toml")[RATE]["source"] == "given"
    assert "# The default, since rollouts of slow" in run("recipe", "show", "mine.toml")
    run("recipe", "new", "copy", "--from", "mine.toml", "--set", "eval.every=3")
    assert sources("copy.toml")[RATE] == {"source": "inherited", "why": "mine"}
    Path("copy.toml").write_text(
        Path("copy.toml").read_text().replace("learning_rate = 0.001", "learning_rate = 0.002")
    )
    assert sources("copy.toml")[RATE]["source"] == "given"
    continued("--set", "learner.max_age=9")
    assert {sources("mine.toml")[key]["source"] for key in (RATE, "learner.max_age")} == {"given"}


@pytest.mark.slow
def test_a_later_recipe_of_the_same_name_invents_no_edit():
    found("--epochs", "1")
    before = sources("mine.toml")
    assert [before[key]["source"] for key in ("learner.last_version", "revision", "needs")] == [
        "given",
        *["default"] * 2,
    ]
    run("recipe", "continue", "--set", "learner.last_version=500")
    assert sources("mine.toml") == before


@pytest.mark.slow
def test_a_copy_names_each_value_that_it_loses_once():
    run("recipe", "new", "mine", "--from", "addition")
    task = ("--data", "rows.jsonl", "--epochs", "1")
    said = run("recipe", "new", "copy", "--from", "mine.toml", *task, "--set", "objective.name=grpo")
    assert "objective.options.min_spread" in said and said.count("learner.last_version") == 1


@pytest.mark.slow
def test_a_task_with_tools_can_have_epochs_and_a_copy_without_them_has_one_turn():
    write(FAMILIES["qwen3"], Path("model"))
    Path("tools.py").write_text('def ping() -> str:\n    """Answer."""\n    return "pong"\n')
    task = ("--data", "rows.jsonl", "--test", "test.jsonl", "--reward", "rewards.py:short", "--no-trust-code")
    run("recipe", "new", "mine", "--model", "folder:model", *task, "--tools", "tools.py:ping", "--epochs", "2")
    assert recipes.load(Path("mine.toml")).learner.last_version > 1
    run("recipe", "new", "plain", "--from", "mine.toml", *task)
    assert recipes.load(Path("plain.toml")).environment.max_turns == 1
