"""Model families through real nodes, and a chat template that prints the date through two of them."""

import json
import subprocess
import sys

import pytest

from p2prl import recipe as recipes
from tests import families

pytestmark = pytest.mark.slow
SETTINGS = ("sampling.max_new_tokens=8", "learner.groups_per_step=4", "learner.learning_rate=1e-3", "eval.prompts=0")
NO_PROMPT_SHARING = "sharing of prompts is switched off, since it fails the probe"  # with recurrent layers
DATED = "Today is {{ strftime_now('%d %b %Y') }}. " + families.CHAT
SWITCHED = DATED + "{% if enable_thinking is false %}<think></think>{% endif %}"


def run(home, *args):
    return subprocess.run([sys.executable, "-m", "p2prl", "--home", str(home), *args], capture_output=True, text=True)


def p2prl(home, *args):
    done = run(home, *args)
    assert done.returncode == 0, done.stderr
    return done.stdout


def new_recipe(tmp_path, home, family, *settings, template=families.CHAT):
    """Write a recipe whose task a random model solves about every third time."""
    folder = families.write(families.FAMILIES[family], tmp_path / "model", template)
    task = tmp_path / "letters.jsonl"
    task.write_text("".join(json.dumps({"question": f"Letters, {n}", "answer": ".*[a-m].*"}) + "\n" for n in range(40)))
    path = str(tmp_path / "family.toml")
    options = [word for each in (*SETTINGS, *settings) for word in ("--set", each)]
    options += ["--model", f"folder:{folder}", "--env", str(task), "--param", "grader=regex", "--out", path]
    p2prl(home, "recipe", "new", "family", "--from", "smollm2-chain-sum", "--no-try", *options)
    return path


@pytest.mark.parametrize(
    ("family", "training", "engine"),
    [
        pytest.param("gemma4", "full", "transformers", marks=pytest.mark.long),
        pytest.param("glm4_moe", "full", "transformers", marks=pytest.mark.long),
        pytest.param("qwen3_5", "lora", "transformers", marks=pytest.mark.long),
        pytest.param("qwen3_moe", "full", "vllm", marks=[pytest.mark.long, pytest.mark.needs("vllm")]),
        pytest.param("gemma2", "lora", "vllm", marks=[pytest.mark.long, pytest.mark.needs("vllm")]),
    ],
)
def test_a_node_trains_a_family_on_rollouts_that_agree_with_its_learner(make_node, tmp_path, family, training, engine):
    node = make_node("node")
    recipe = new_recipe(tmp_path, node.home, family, f"learner.training={training}")
    node.start("--engine", engine, "--set", "rollout.dtype=float32", recipe=recipe)
    node.wait(lambda: node.step() >= 3, "three versions", 400)
    assert "engine_disagrees" not in node.health()
    assert node.end() == 0
    assert "fails the probe" not in node.log.replace(NO_PROMPT_SHARING, "")
    p2prl(node.home, "export", str(tmp_path / "export"))
    families.load(families.FAMILIES[family], tmp_path / "export")


@pytest.mark.long
def test_recipe_check_probes_the_engine_and_the_trainer(tmp_path):
    recipe = new_recipe(tmp_path, tmp_path / "home", "qwen3_next", "learner.compute=float32")
    found = json.loads(p2prl(tmp_path / "home", "recipe", "check", recipe, "--json"))
    assert max(found["probe"]["engine_gap"], found["probe"]["trainer_gap"]) < 1e-4
    assert any(NO_PROMPT_SHARING in warning for warning in found["warnings"])


def test_nodes_whose_calendars_differ_accept_each_others_rollouts(make_node, tmp_path, monkeypatch):
    west = make_node("west")
    recipe = new_recipe(tmp_path, west.home, "lfm2", template=SWITCHED)
    assert recipes.find(recipe)[0].model.template_options == {"enable_thinking": False}
    monkeypatch.setenv("TZ", "WST12")
    west.start("--role", "learner", recipe=recipe)
    west.wait(lambda: run(west.home, "invite").returncode == 0, "an address")
    invite = json.loads(p2prl(west.home, "--json", "invite"))["invite"]
    monkeypatch.setenv("TZ", "EST-14")  # 26 hours later, so never the same day
    east = make_node("east").start("--role", "rollout", recipe=invite)
    east.wait(lambda: east.status().get("given", {}).get("admitted") and west.step() >= 1, "a version", 400)
    assert not east.status()["given"]["refused"]
