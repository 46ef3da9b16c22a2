"""Every counterpart of a TRL setting can be set as the manual shows it, and TRL's names get advice."""

from dataclasses import replace
from functools import reduce
from operator import getitem

import numpy
import pytest

from p2prl import recipe as recipes
from p2prl.api.process import toml_value
from p2prl.cli.recipe.env import parse_params
from p2prl.errors import ConfigError
from p2prl.operations.defaults.epochs import extend_decay
from p2prl.operations.defaults.trl_config import read_config, translate, weights_by_function
from p2prl.operations.document import editable_copy, recipe_of, set_values
from p2prl.operations.inputs.tool_files import read_code
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.operations.trl_request import given_weights
from p2prl.recipe.trl_settings import COUNTERPARTS
from p2prl.runtime.paths import Home
from p2prl.trainer.step_size import remaining_share


def edited(settings, origin="addition"):
    _, document = editable_copy(recipes.find(origin))
    document["reward"] = {"file": "r.py", "hash": "1" * 64, "functions": ["f", "g"]}
    document["tools"] = {"functions": ["search"]}
    set_values(document, settings)
    return recipe_of(document, "mine")


@pytest.mark.parametrize("origin", ["addition", "addition-lora", "smollm2-chain-sum", "qwen-five-tasks"])
def test_every_listed_key_can_be_set(origin):
    settings = parse_params([each.setting for each in COUNTERPARTS if each.setting])
    values = edited(settings, origin).model_dump(mode="json")
    assert {key: reduce(getitem, key.split("."), values) for key in settings} == settings == toml_value(settings)


@pytest.mark.parametrize(("targets", "wanted"), [("all-linear", ("all-linear",)), ({"v", "q", "k"}, ("k", "q", "v"))])
def test_the_values_of_a_script_are_taken_as_they_are(targets, wanted):
    lora = edited(toml_value({"learner.lora.targets": targets, "learner.lora.rank": numpy.int64(4)})).learner.lora
    assert (lora.targets, lora.rank) == (wanted, 4)


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ("objective.beta", "objective.kl_base"),
        ("max_steps", "learner.last_version"),
        ("learner.lora.dropout", "log-probs"),
        ("sampling.top_p", "importance ratios"),
        ("sampling.min_p", "importance ratios"),
    ],
)
def test_a_name_of_trl_gets_its_counterpart_or_the_reason(key, advice):
    with pytest.raises(ConfigError, match=advice):
        edited({key: 0.5})


YAML = """
learning_rate: 5e-6
num_train_epochs: 2
warmup_ratio: 0.25
lr_scheduler_type: linear
per_device_train_batch_size: 4
gradient_accumulation_steps: 5
num_generations: 4
temperature: 0.7
loss_type: cispo
epsilon_high: 5
eval_strategy: no
use_peft: true
lora_r: 4
use_rslora: true
beta:
top_p: 0.9
seed: 1
lora_dropout: 0.1
hub_token: private
"""


def test_a_yaml_file_is_translated_with_one_list_of_the_rest(tmp_path):
    (tmp_path / "grpo.yaml").write_text(YAML, "utf-8-sig")
    for name, numbers in (("train", range(20)), ("test", range(20, 24))):
        (tmp_path / f"{name}.csv").write_text("prompt,answer\n" + "".join(f"{n}+1=,{n + 1}\n" for n in numbers))
    request = RecipeRequest(
        name="mine",
        path=tmp_path / "mine.toml",
        environment=str(tmp_path / "train.csv"),
        test=str(tmp_path / "test.csv"),
        trl_config=read_config(tmp_path / "grpo.yaml"),
        settings={"sampling": {"temperature": 0.9}},
        is_draft=True,
    )
    said = []
    reporter = Reporter()
    reporter.note = said.append
    recipe = new_recipe(Home.locate(tmp_path / "home"), request, reporter).recipe
    learner = recipe.learner
    assert (learner.learning_rate, learner.groups_per_step, recipe.sampling.temperature) == (5e-6, 5, 0.9)
    assert (learner.last_version, learner.versions, learner.warmup_steps, recipe.eval.prompts) == (8, 8, 2, 0)
    assert (learner.training, learner.lora.rank, learner.lora.alpha) == ("lora", 4, 64)
    assert (recipe.objective.name, recipe.objective.options["clip_high"]) == ("cispo", 4)
    assert [line.split(":")[0].strip() for line in said[-4:]] == ["top_p", "seed", "lora_dropout", "hub_token"]
    assert "private" not in "".join(said) and "\n" not in "".join(said)


def test_the_clips_apply_if_the_founder_names_their_objective_and_are_listed_otherwise(tmp_path):
    config = {"epsilon": 0.1, "epsilon_high": 0.4}
    request = RecipeRequest(name="a", path=tmp_path / "a.toml", trl_config=config, settings={"objective.name": "dapo"})
    objective = new_recipe(Home.locate(tmp_path), request, Reporter()).recipe.objective
    assert (objective.name, objective.clip, objective.options["clip_high"]) == ("dapo", 0.1, 0.4)
    assert translate(config, objective="cispo").left_out == list(config)


@pytest.mark.slow
def test_the_objects_of_trl_and_peft_are_translated():
    from peft import LoraConfig
    from trl import GRPOConfig

    config = read_config(GRPOConfig(learning_rate=1e-6, max_steps=30, lr_scheduler_type="cosine", use_cpu=True))
    assert translate(config).settings["learner.training"] == "full"
    config |= read_config(LoraConfig(target_modules=["v_proj", "q_proj"], use_dora=True)) | {"use_peft": True}
    found = translate(toml_value(config))
    learner = edited(found.settings).learner
    assert (learner.learning_rate, learner.last_version, found.epochs) == (1e-6, 30, None)
    assert (learner.lora.rank, learner.lora.alpha, learner.lora.targets) == (8, 8, ("q_proj", "v_proj"))
    assert {"lr_scheduler_type", "use_dora"} <= set(found.left_out) and "top_p" not in found.left_out
    assert "objective.name" not in found.settings


def listening():
    reporter = Reporter()
    reporter.said = []
    reporter.note = reporter.said.append
    return reporter


@pytest.mark.parametrize(
    ("names", "wanted"),
    [
        (["format", "accuracy"], {"accuracy_reward": 2, "format_reward": 1}),
        (["rewards.code_format_reward", "cosine"], {"code_format_reward": 1, "get_cosine_scaled_reward": 2}),
        (["code_format", "format"], {"format_reward": 2, "code_format_reward": 1}),
    ],
)
def test_reward_weights_belong_to_the_functions_that_the_config_names(names, wanted):
    functions = ["accuracy_reward", "format_reward", "code_format_reward", "get_cosine_scaled_reward"]
    assert weights_by_function({"reward_funcs": names, "reward_weights": [1, 2]}, functions) == wanted
    with pytest.raises(ConfigError, match="unclear"):
        weights_by_function({"reward_funcs": names, "reward_weights": [1, 2]}, [next(iter(wanted)), "another"])


@pytest.mark.slow
def test_a_script_keeps_its_mistranslated_swarm_and_is_told(tmp_path):
    code = "def {}_reward(completions, **columns):\n    return [0.0 for _ in completions]\n"
    (tmp_path / "r.py").write_text(code.format("accuracy") + code.format("format"))
    config = {
        "reward_funcs": ["format", "accuracy"],
        "reward_weights": [0.2, 2],
        "importance_sampling_level": "sequence",
    }
    request = RecipeRequest(
        name="a", path=tmp_path / "new.toml", environment="addition", reward=str(tmp_path / "r.py"), trl_config=config
    )
    home = Home.locate(tmp_path / "home")
    told = listening()
    assert new_recipe(home, request, told).recipe.reward.weights == (2, 0.2)
    assert "accuracy_reward (weight 2)" in "".join(told.said) and "not applied" not in "".join(told.said)
    for name, wanted in (("format", ("format_reward",)), ("other", ("accuracy_reward", "format_reward"))):
        told = listening()
        named = replace(request, path=tmp_path / f"{name}.toml", trl_config={"reward_funcs": [name]})
        assert new_recipe(home, named, told).recipe.reward.functions == wanted
        assert sum("unclear" in line for line in told.said) == (name == "other")
    (tmp_path / "agent.py").write_text("def solve(model):\n    return 1\n")
    with_agent = replace(request, agent=str(tmp_path / "agent.py"))
    file, tools = read_code(with_agent, "a", told)
    assert given_weights(with_agent, file.weights, tools, told) == {
        "accuracy_reward": 2,
        "format_reward": 0.2,
        "solve": 1,
    }


@pytest.mark.parametrize(
    ("config", "warns"), [({"learning_rate": 5e-2}, True), ({"learning_rate": 1e-3}, False), ({}, False)]
)
def test_a_rate_for_supervised_training_gets_a_warning(tmp_path, config, warns):
    told = listening()
    new_recipe(
        Home.locate(tmp_path), RecipeRequest(name="a", path=tmp_path / "a", trl_config=config, is_draft=True), told
    )
    assert any("may collapse" in line for line in told.said) == warns


@pytest.mark.parametrize(
    ("config", "warmup_steps", "undoes_collapses"),
    [
        ({"learning_rate": 1e-4}, 0, False),
        ({"learning_rate": 1e-4, "warmup_steps": 9}, 9, False),
        ({"beta": 0}, 4, True),
    ],
)
def test_a_config_with_a_rate_gets_no_protection_that_trl_lacks(tmp_path, config, warmup_steps, undoes_collapses):
    path = tmp_path / "a.toml"
    request = RecipeRequest(name="a", path=path, origin="smollm2-sums", trl_config=config, is_draft=True)
    learner = new_recipe(Home.locate(tmp_path), request, listening()).recipe.learner
    assert (learner.warmup_steps, learner.undoes_collapses) == (warmup_steps, undoes_collapses)


@pytest.mark.parametrize("end", [24, 0])
def test_a_decaying_run_that_is_made_longer_goes_on_learning(end):
    _, document = editable_copy(recipes.find("addition"))
    set_values(document, translate({"max_steps": 4, "lr_scheduler_type": "linear"}, 4).settings)
    before = recipe_of(document, "before")
    set_values(document, {"learner.last_version": end})
    told = listening()
    extend_decay(document, before, {}, "after", told)
    assert remaining_share(23, recipe_of(document, "after").learner.versions) > 0


@pytest.mark.parametrize(
    ("value", "limit"),
    [("[" * 100_000, "32 deep"), ("&a [*a]", "10,000 values"), ("x" * 2**20, "1,048,576 bytes")],
    ids=["deep", "endless", "large"],
)
def test_a_yaml_file_has_limits(tmp_path, value, limit):
    (tmp_path / "grpo.yaml").write_text(f"learning_rate: {value}")
    with pytest.raises(ConfigError, match=limit):
        read_config(tmp_path / "grpo.yaml")
