"""The routing example reads its public files, and the cheap loop computes what peft does."""

import json
import subprocess
import sys

import pytest
import torch
from click.testing import CliRunner

from benchmarks.routing.classifier import Adapted, Classifier
from benchmarks.routing.study import routing
from configs.examples import routing as example
from p2prl import recipe as recipes
from tests import families


@pytest.fixture
def recipe_file(tmp_path):
    model = families.write(families.FAMILIES["llama"], tmp_path / "model")
    text = recipes.find("addition-lora")[1].replace("builtin:addition", f"folder:{model}")
    (tmp_path / "tiny.toml").write_text(text)
    return tmp_path / "tiny.toml"


def test_the_example_writes_rows_whose_topic_earns_the_reward(tmp_path):
    (tmp_path / "data").write_text(json.dumps({name: [["hi", "greeting"]] for name in ("train", "val", "test")}))
    (tmp_path / "domains").write_text(json.dumps({"small_talk": ["greeting"]}))
    subprocess.run([sys.executable, example.__file__, "data", "domains"], cwd=tmp_path, check=True)
    row = json.loads((tmp_path / "val.jsonl").read_text())
    assert example.right_topic([" Chat", " home", "", " chatty"], [row["answer"]] * 4) == [1, 0, 0, 0]


@pytest.mark.slow
def test_packed_prompts_have_the_gradient_of_peft(recipe_file):
    import peft
    import transformers

    ours = Classifier(recipes.load(recipe_file), torch.float32)
    base = transformers.AutoModelForCausalLM.from_pretrained(ours.model.name_or_path, dtype=torch.bfloat16).float()
    theirs = peft.get_peft_model(base, peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear"))
    source = torch.Generator().manual_seed(0)
    for name, layer in ours.model.named_modules():
        if isinstance(layer, Adapted):
            torch.nn.init.normal_(layer.b, std=0.02, generator=source)
            base.get_submodule(name).lora_A.default.weight = layer.a
            base.get_submodule(name).lora_B.default.weight = layer.b
    prompts = ["12+34=", "12+5=", "12+345="]
    logits = torch.stack([theirs(torch.tensor([ours.tokenizer.encode(each)])).logits[0, -1] for each in prompts])
    found = [
        torch.autograd.grad(logp[:, 5].sum(), ours.weights) for logp in (ours.logprobs(prompts), logits.log_softmax(1))
    ]
    torch.testing.assert_close(*found, rtol=1e-3, atol=1e-4)


@pytest.mark.slow
def test_a_study_stores_each_arm_once(recipe_file, tmp_path):
    (tmp_path / "rows").write_text(
        "".join(json.dumps({"prompt": f"1+{n}=", "answer": "ab"[n % 2]}) + "\n" for n in range(9))
    )
    arms = [
        "gepo_explore,steps=6,stale=2,learner.learning_rate=auto",
        "grpo,steps=2,bonus=0.1",
        "grpo,bonus=0.1,steps=2",
    ]
    words = [recipe_file, tmp_path / "rows", tmp_path / "rows", *arms, "--raw", tmp_path / "runs"]
    assert CliRunner().invoke(routing, [*map(str, words)], catch_exceptions=False).exit_code == 0
    assert [[*json.loads(line)["held_out"]] for line in (tmp_path / "runs").read_text().splitlines()] == [["6"], ["2"]]


def test_a_study_names_a_missing_file(recipe_file, tmp_path):
    words = [recipe_file, tmp_path / "absent", tmp_path / "absent", "grpo", "--raw", tmp_path / "runs"]
    result = CliRunner().invoke(routing, [*map(str, words)], catch_exceptions=False)
    assert result.exit_code == 2
    assert "absent does not exist" in result.output
