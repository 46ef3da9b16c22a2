"""A founder's experiments with real nodes: two runs in one home, and a project that moves."""

import shutil

import pytest
from peft import LoraConfig, get_peft_model
from transformers import AutoModelForCausalLM

import p2prl
from p2prl import recipe as recipes
from p2prl.core.members import Members
from p2prl.operations.runs.delete_run import delete_run
from p2prl.runtime.paths import Home
from tests import tiny_model
from tests.e2e.test_python_api import LOCAL

pytestmark = pytest.mark.slow
SHORT = {"learner.groups_per_step": 2, "learner.last_version": 2, "eval.prompts": 0}


def train(recipe, home, version=2):
    with p2prl.start(recipe, home=home, config=LOCAL, trust_code=True) as node:
        return node, node.wait_for_version(version)


def even(completions, **columns):
    return [float(len(text) % 2 == 0) for text in completions]


def test_two_runs_keep_their_own_results_and_a_deleted_one_starts_anew(tmp_path, monkeypatch):
    def recipe(training):
        settings = SHORT | {"learner.training": training}
        return p2prl.make_recipe(training, model="builtin:addition", train="addition", settings=settings, home="home")

    monkeypatch.chdir(tmp_path)
    full, _ = train(recipe("full"), "home")
    with pytest.warns(UserWarning, match="learner.training"):
        lora, _ = train(recipe("lora"), "home")
    assert full.export("model").recipe == "full" and full.metrics() != lora.metrics()
    result = full.evaluate(against=lora, limit=4)
    assert (result.recipe, result.model, result.against.model) == ("full", "version 2", "version 2 of lora")
    ended_at = lora.metrics()[-1]["at"]
    delete_run(lora.home, "lora", print)
    with pytest.warns(UserWarning, match="from the base model"):
        again, _ = train("lora.toml", "home")
    assert [row["at"] > ended_at for row in again.metrics()] == [True, True]


def test_a_run_from_an_adapter_goes_on_from_its_backup_at_another_path(tmp_path, monkeypatch):
    def script(home):
        rows = [{"prompt": f"w{number}"} for number in range(3, 43)]
        settings = SHORT | {"learner.training": "lora", "sampling.max_new_tokens": 4}
        options = {"train": rows, "rewards": even, "settings": settings, "trust_code": False}
        return p2prl.make_recipe("mine", model="./adapter", folder=home, home=home, **options)

    monkeypatch.chdir(tmp_path)
    base = AutoModelForCausalLM.from_pretrained(tiny_model.make(tmp_path / "base"))
    get_peft_model(base, LoraConfig(init_lora_weights=False)).save_pretrained("adapter")
    _, before = train(script("old"), "old")
    for folder in ("config", "state"):
        shutil.copytree(f"old/{folder}", f"new/{folder}")
    shutil.rmtree("old")

    restored = p2prl.Node("new", "mine")
    assert restored.export("model").step == 2
    shutil.rmtree("new/cache")
    assert restored.continue_with(settings={"learner.last_version": 3}).optimiser_step == 2
    _, after = train("mine", "new", 3)
    root = recipes.load(script("new")).swarm_id
    assert root.hex() == before.swarm.id and Members(Home.locate("new"), root).owner == after.node.peer_id
