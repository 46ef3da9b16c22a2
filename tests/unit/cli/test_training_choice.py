"""A new recipe's kind of training, rate, batch and end follow from its model, its machine and its data."""

import itertools
import json

import pytest
from msgspec.structs import replace

from benchmarks.recipes import plain_recipe
from p2prl import recipe as recipes
from p2prl.models.shape import MODELS
from p2prl.operations.defaults.gpus import hypothetical_hardware
from p2prl.operations.defaults.training_choice import choose_training, prefer_adapter
from p2prl.operations.standalone_rollouts import with_sampling
from p2prl.recipe import rates
from p2prl.trainer.step_size import BatchFacts, step_size
from tests import families
from tests.unit.cli.test_own_data import p2prl
from tests.unit.cli.test_recipe_command import made_from
from tests.unit.planning.test_machine import SMOLLM2

pytestmark = pytest.mark.usefixtures("prepare_in_process")
FOR_HUB = plain_recipe("smollm2-chain-sum")[0]
LARGE = min(MODELS.values(), key=lambda shape: abs(shape.size - 8e9))


@pytest.mark.parametrize(
    ("shape", "memory", "given", "training", "rate"),
    [
        (SMOLLM2, "12GB", {}, "full", 6e-5),
        (SMOLLM2, "12GB", {"training": "lora"}, "lora", 1.2e-3),
        (LARGE, "400GB", {}, "full", 1e-6),
        (LARGE, "24GB", {}, "lora", 5e-5),
        (LARGE, "24GB", {"training": "full"}, "full", 1e-6),
        (LARGE, "24GB", {"learning_rate": 7e-5}, "lora", 7e-5),
    ],
)
def test_training_that_does_not_fit_becomes_lora_with_its_own_rate(shape, memory, given, training, rate):
    recipe = FOR_HUB.model_copy(update={"learner": FOR_HUB.learner.model_copy(update=given)})
    settings = {f"learner.{key}": value for key, value in given.items()}
    choice = choose_training(recipe, shape, hypothetical_hardware(memory), settings)
    learner = recipe.learner.model_copy(update=choice.values)
    assert (learner.training, learner.learning_rate) == (training, rate)
    assert learner.max_step_kl == (0.0 if "learning_rate" in given else 10)
    assert f"{rate:g}" in " ".join(choice.notes)
    assert ("--cards" in choice.notes[0]) == (shape is LARGE and memory == "24GB")


@pytest.mark.parametrize(("num_groups", "rate"), [(1, 3e-5), (2, 3e-5), (4, 4.3e-5), (64, 1.2e-4)])
def test_a_larger_batch_gets_a_higher_rate_but_only_for_its_entropy(num_groups, rate):
    def chosen(shape):
        recipe = FOR_HUB.model_copy(
            update={"learner": FOR_HUB.learner.model_copy(update={"groups_per_step": num_groups})}
        )
        values = choose_training(recipe, shape, None, {}).values
        return recipe.model_copy(update={"learner": recipe.learner.model_copy(update=values)})

    def applied(recipe):
        facts = BatchFacts(num_groups, 128.0, unsolved=1.0, rho=1.0, on_policy_ess=1.0)
        return step_size(recipe, recipe.learner.learning_rate, facts, step=100).rate

    small = chosen(SMOLLM2)
    assert small.learner.learning_rate == rate
    assert applied(small) == pytest.approx(1.5e-5, rel=0.02)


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


@pytest.mark.parametrize("training", ["full", "lora"])
def test_the_rate_falls_smoothly_with_the_size_of_the_model(training):
    by_size = [rates.learning_rate(current(training=training), int(1e5 * 1.05**power)) for power in range(280)]
    assert all(0.8 * before <= after <= before for before, after in itertools.pairwise(by_size))


def test_large_models_get_the_rates_of_published_runs():
    size = MODELS["Qwen3 1.7B"].size
    assert (
        rates.learning_rate(with_sampling(current(training="lora", groups_per_step=32), max_new_tokens=512), size)
        == 5e-5
    )
    assert rates.learning_rate(current(), size) == 1e-6


@pytest.mark.parametrize(
    ("size", "training", "num_tokens", "times"),
    [(1.7e9, "lora", 2, 8), (8e9, "lora", 32, 2), (8e9, "lora", 128, 1), (8e9, "full", 2, 1), (135e6, "lora", 2, 1)],
)
def test_short_completions_raise_only_the_rate_of_a_large_models_adapter(size, training, num_tokens, times):
    long = with_sampling(current(training=training), max_new_tokens=512)
    short = with_sampling(long, max_new_tokens=num_tokens)
    assert rates.learning_rate(short, size) == pytest.approx(times * rates.learning_rate(long, size))
    learner = short.learner.model_copy(update={"learning_rate": rates.learning_rate(short, size), "max_step_kl": 10})
    written = short.model_copy(update={"learner": learner})
    assert not rates.length_warning(written, size)
    assert bool(rates.length_warning(with_sampling(written, max_new_tokens=512), size)) == (times > 1)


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
        ("learner.training=lora learner.learning_rate=1e-3", "lora", 16),
        ("learner.learning_rate=1e-5", "full", 16),
        ("learner.weight_decay=0.1", "full", 16),
        ("learner.training=full", "full", 16),
    ],
)
def test_a_new_recipe_has_a_small_adapter_unless_a_setting_was_meant_for_something_else(
    tmp_path, settings, training, rank
):
    learner = recipes.load(made_from(tmp_path, "smollm2-chain-sum", *settings.split())).learner
    assert (learner.training, learner.lora.rank) == (training, rank)


def test_a_founder_who_gives_a_rate_is_told_what_lora_would_gain():
    choice = choose_training(current(), SMOLLM2, None, {"learner.learning_rate": 3e-5})
    assert "learner.learning_rate" in choice.notes[-1] and "LoRA" in choice.notes[-1]


@pytest.mark.parametrize(("rate", "is_warned"), [(3e-5, True), (6e-4, False)])
def test_a_copy_adapts_its_new_rate_and_one_for_full_training_gets_a_warning(tmp_path, rate, is_warned):
    origin = made_from(tmp_path, "smollm2-chain-sum").rename(tmp_path / "origin.toml")
    result = new(tmp_path, "--from", origin, "--set", f"learner.learning_rate={rate}")
    learner = recipes.load(tmp_path / "mine.toml").learner
    assert (learner.learning_rate, learner.max_step_kl) == (rate, 10)
    assert ("meant for full training" in result.output) == is_warned
    assert "collapse" not in result.output


@pytest.mark.parametrize(
    ("settings", "said"),
    [
        (
            ["learner.learning_rate=6e-4", "learner.training=lora"],
            ["at most 0.0012", "about 0.0003", "not undo a collapse"],
        ),
        (["learner.optimiser=schedule_free"], ["use the optimiser adamw"]),
        (["eval.prompts=0"], ["nor undo a collapse"]),
        (["learner.learning_rate=3e-5", "learner.max_step_kl=10"], []),
        ([], []),
    ],
)
def test_no_recovery_is_switched_off_in_silence(tmp_path, settings, said):
    result = new(tmp_path, "--from", "smollm2-chain-sum", *(f"--set={each}" for each in settings))
    assert recipes.load(tmp_path / "mine.toml").undoes_collapses == (not said) == ("collapse" not in result.output)
    assert [each for each in said if each not in result.output] == []


def new(tmp_path, *words):
    return p2prl(tmp_path, "recipe", "new", "mine", "--out", str(tmp_path / "mine.toml"), *map(str, words))


@pytest.mark.slow
def test_a_model_in_a_folder_trains_like_one_from_the_hub(tmp_path):
    folder = families.write(families.FAMILIES["llama"], tmp_path / "model")
    result = new(tmp_path, "--model", f"folder:{folder}", "--env", "addition", "--set", "learner.training=lora")
    assert "LoRA of rank 4" in result.output, result.exception
    made = recipes.load(tmp_path / "mine.toml")
    hub = recipes.find("smollm2-sums")[0]
    assert (made.learner, made.sampling) == (hub.learner.model_copy(update={"learning_rate": 2e-3}), hub.sampling)
    smaller = ("--from", str(tmp_path / "mine.toml"), "--set", "learner.groups_per_step=2")
    for name, rate, limit in (("chosen", 1e-3, 10), ("edited", 7e-6, 10)):
        p2prl(tmp_path, "recipe", "new", name, "--out", str(tmp_path / f"{name}.toml"), *smaller)
        copied = recipes.load(tmp_path / f"{name}.toml").learner
        assert (copied.learning_rate, copied.max_step_kl) == (rate, limit)
        text = (tmp_path / "mine.toml").read_text()
        (tmp_path / "mine.toml").write_text(text.replace("learning_rate = 0.002", "learning_rate = 7e-6"))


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
