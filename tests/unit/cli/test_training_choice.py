"""A new recipe's kind of training, rate, batch and end follow from its model, its machine and its data."""

import json
import re

import pytest
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl import recipe as recipes
from p2prl.models.shape import MODELS
from p2prl.operations.defaults.gpus import hypothetical_hardware
from p2prl.operations.defaults.training_choice import choose_training, prefer_adapter
from tests import families
from tests.unit.cli.test_own_data import p2prl
from tests.unit.cli.test_recipe_command import made_from
from tests.unit.planning.test_machine import SMOLLM2

pytestmark = pytest.mark.usefixtures("prepare_in_process")
FOR_HUB = plain_recipe("smollm2-chain-sum")[0]
LARGE = min(MODELS.values(), key=lambda shape: abs(shape.size - 8e9))


@pytest.mark.parametrize(
    ("shape", "memory", "given", "training"),
    [
        (SMOLLM2, "12GB", {}, "full"),
        (SMOLLM2, "12GB", {"training": "lora"}, "lora"),
        (LARGE, "400GB", {}, "full"),
        (LARGE, "24GB", {}, "lora"),
        (LARGE, "24GB", {"training": "full"}, "full"),
        (LARGE, "24GB", {"learning_rate": 7e-5}, "lora"),
    ],
)
def test_training_that_does_not_fit_becomes_lora(shape, memory, given, training):
    recipe = FOR_HUB.model_copy(update={"learner": FOR_HUB.learner.model_copy(update=given)})
    settings = {f"learner.{key}": value for key, value in given.items()}
    choice = choose_training(recipe, shape, hypothetical_hardware(memory), settings)
    learner = recipe.learner.model_copy(update=choice.values)
    assert learner.training == training and ("7e-05" in choice.notes[-1]) == ("learning_rate" in given)
    assert ("--cards" in choice.notes[0]) == (shape is LARGE and memory == "24GB")


@pytest.mark.parametrize(
    ("shape", "given", "committee", "max_batch"),
    [
        (SMOLLM2, {}, 48, 32),
        (SMOLLM2, {"groups_per_step": 8}, 48, 8),
        (SMOLLM2, {"last_version": 9}, 48, 8),
        (SMOLLM2, {"committee": 1}, 1, 8),
        (LARGE, {"training": "lora"}, 48, 32),
        (LARGE, {}, 1, 8),
        (LARGE, {"committee": 3}, 3, 32),
    ],
)
def test_steps_are_shared_unless_gradients_are_huge_and_a_founders_batch_stays(shape, given, committee, max_batch):
    recipe = FOR_HUB.model_copy(update={"learner": FOR_HUB.learner.model_copy(update=given)})
    choice = choose_training(recipe, shape, None, {f"learner.{key}": value for key, value in given.items()})
    learner = recipe.learner.model_copy(update=choice.values)
    assert (learner.committee, learner.max_batch, learner.part_share == 1) == (committee, max_batch, committee > 1)
    if shape is SMOLLM2:
        copied = choose_training(recipe.model_copy(update={"learner": learner}), shape, None, {})
        assert copied.values.keys().isdisjoint({"committee", "batch_growth"})


def current(**learner):
    return FOR_HUB.model_copy(update={"learner": FOR_HUB.learner.model_copy(update=learner)})


def test_only_a_tiny_model_is_trained_in_full_and_a_large_one_gets_a_larger_batch():
    assert prefer_adapter(current(), replace(SMOLLM2, num_parameters=10**6), {}) == {}
    for shape in MODELS.values():
        values = prefer_adapter(current(), shape, {})
        assert values == {"training": "lora", "lora.rank": 4, "groups_per_step": 16, "max_in_flight": 16}
        assert "groups_per_step" not in prefer_adapter(current(), shape, {"learner.groups_per_step": 8})


@pytest.mark.parametrize(
    ("settings", "training", "rank"),
    [
        ("", "lora", 4),
        ("learner.weight_decay=0.0", "lora", 4),
        ("learner.lora.alpha=8", "lora", 16),
        ("learner.lora.rank=8 learner.learning_rate=1e-3", "lora", 8),
        ("learner.training=lora learner.learning_rate=1e-3", "lora", 4),
        ("learner.learning_rate=1e-4", "lora", 4),
        ("learner.learning_rate=5e-6", "full", 16),
        ("learner.weight_decay=0.1", "lora", 4),
        ("learner.training=full", "full", 16),
    ],
)
def test_a_new_recipe_has_a_small_adapter_unless_a_setting_was_meant_for_something_else(
    tmp_path, settings, training, rank
):
    learner = recipes.load(made_from(tmp_path, "smollm2-chain-sum", *settings.split())).learner
    assert (learner.training, learner.lora.rank) == (training, rank)


def test_a_founder_who_gives_a_rate_is_told_what_lora_would_gain():
    choice = choose_training(current(), SMOLLM2, None, {"learner.learning_rate": 3e-6})
    assert "too low" in choice.notes[-1] and "LoRA" in choice.notes[-1]


def test_a_given_rate_replaces_the_rate_and_nothing_else(tmp_path):
    usual = recipes.load(made_from(tmp_path, "smollm2-chain-sum"))
    given = recipes.load(made_from(tmp_path, "smollm2-chain-sum", "learner.learning_rate=1e-4"))
    assert (usual.learner.learning_rate, usual.learner.max_step_kl, usual.needs) == ("auto", 0, "0.10.0")
    assert given.learner == usual.learner.model_copy(update={"learning_rate": 1e-4})
    assert given.learner.warmup_steps and given.undoes_collapses and not given.learner.has_automatic_rate


@pytest.mark.parametrize(
    ("settings", "rate", "said"),
    [
        ([], "auto", ""),
        (["learner.learning_rate=3e-6"], 3e-6, "very slowly"),
        (["learner.learning_rate=6e-4"], 6e-4, ""),
        (["learner.learning_rate=2e-2"], 2e-2, "may collapse"),
        (["learner.learning_rate=3e-5", "learner.max_step_kl=10"], 3e-5, "is retired"),
        (["eval.average=4"], "auto", "is retired"),
        (["eval.prompts=0"], "auto", "nor undo a collapse"),
    ],
)
def test_a_copy_of_a_stored_recipe_gets_the_automatic_rate_or_the_given_one(tmp_path, settings, rate, said):
    origin = made_from(tmp_path, "smollm2-chain-sum").rename(tmp_path / "origin.toml")
    origin.write_text(origin.read_text().replace('learning_rate = "auto"', "learning_rate = 1e-3\nmax_step_kl = 10.0"))
    result = new(tmp_path, "--from", origin, *(f"--set={each}" for each in settings))
    copy = recipes.load(tmp_path / "mine.toml")
    assert (copy.learner.learning_rate, copy.learner.max_step_kl, copy.eval.average) == (rate, 0, 1)
    assert said in result.output and (said or not re.search("collapse|slowly|retired", result.output))


@pytest.mark.parametrize("value", ["0", "2", "fast"])
def test_what_is_no_rate_is_refused(tmp_path, value):
    assert 'below 1, or "auto"' in new(tmp_path, f"--set=learner.learning_rate={value}").output


def new(tmp_path, *words):
    return p2prl(tmp_path, "recipe", "new", "mine", "--out", str(tmp_path / "mine.toml"), *map(str, words))


@pytest.mark.slow
def test_a_model_in_a_folder_trains_like_one_from_the_hub(tmp_path):
    folder = families.write(families.FAMILIES["llama"], tmp_path / "model")
    result = new(tmp_path, "--model", f"folder:{folder}", "--env", "addition", "--set", "learner.training=lora")
    assert "LoRA of rank 4" in result.output, result.exception
    made = recipes.load(tmp_path / "mine.toml")
    hub = recipes.find("smollm2-sums")[0]
    learner = hub.learner.model_copy(
        update={"micro_batch_tokens": 8192}
    )  # A shipped recipe keeps its size, and its id.
    assert (made.learner, made.sampling) == (learner, hub.sampling)


@pytest.mark.slow
def test_epochs_count_the_training_rows(tmp_path):
    for name, numbers in (("train", range(100)), ("test", range(100, 120))):
        rows = (json.dumps({"prompt": f"{number}+1=", "answer": str(number + 1)}) for number in numbers)
        (tmp_path / f"{name}.jsonl").write_text("\n".join(rows))
    data = ("--data", tmp_path / "train.jsonl", "--test", tmp_path / "test.jsonl")
    result = new(tmp_path, *data, "--epochs", 2.5, "--set", "learner.groups_per_step=8")
    assert "100 training rows" in result.output, result.exception
    assert recipes.load(tmp_path / "mine.toml").learner.last_version == 32
    origin = (tmp_path / "mine.toml").rename(tmp_path / "origin.toml")
    copied = new(tmp_path, "--from", origin, "--set", "learner.groups_per_step=2")
    assert "0.25 times as many rows" in copied.output and "as many rows" not in result.output


@pytest.mark.slow
@pytest.mark.parametrize(("argument", "max_batch"), [("answer", 128), ("trainer_state", 32)])
def test_epochs_let_the_batch_grow_unless_the_reward_has_a_schedule(tmp_path, argument, max_batch):
    rows = (json.dumps({"prompt": f"{number}+1=", "answer": str(number + 1)}) for number in range(100))
    (tmp_path / "rows.jsonl").write_text("\n".join(rows))
    (tmp_path / "reward.py").write_text(
        f"def short(completions, {argument}, **_):\n    return [*map(len, completions)]\n"
    )
    task = ("--data", tmp_path / "rows.jsonl", "--reward", tmp_path / "reward.py")
    new(tmp_path, *task, "--epochs", 3, "--set", "learner.committee=4", "--set", "learner.batch_growth=4")
    origin = (tmp_path / "mine.toml").rename(tmp_path / "origin.toml")
    assert recipes.load(origin).learner.max_batch == max_batch
    new(tmp_path, "--from", origin, "--set", "learner.last_version=20")
    assert recipes.load(tmp_path / "mine.toml").learner.max_batch == 32


@pytest.mark.parametrize(
    ("words", "cause"),
    [("0", "above 0"), ("nan", "above 0"), ("1 --set learner.last_version=3", "both"), ("1", "generates")],
)
def test_epochs_that_have_no_meaning_are_refused(tmp_path, words, cause):
    assert cause in new(tmp_path, "--epochs", *words.split()).output
    assert not (tmp_path / "mine.toml").exists()
