"""LoRA on a base model in 4 bits: the same versions as in bf16, in less memory."""

from pathlib import Path

import pytest
import torch

from benchmarks.speed import step_run
from benchmarks.speed.step import Plan
from p2prl.models.load import prepare
from p2prl.models.lora_rule import Lora, lora_of
from p2prl.models.quantised import NF4, QuantisedWeight
from p2prl.models.tensors import read_state
from p2prl.recipe import Recipe
from p2prl.recipe.sections import LoraSection
from p2prl.records import Version
from p2prl.trainer.collate import collate
from p2prl.trainer.model.adapters import adapt
from p2prl.trainer.model.layers import load_bf16
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient
from tests import tiny_model

PLAN = Plan(
    recipe="addition", num_groups=4, group_size=4, prompt_tokens=6, answer_tokens=6, num_rounds=1, max_s=1.0
)  # fmt: skip


@pytest.fixture(scope="module")
def source(tmp_path_factory: pytest.TempPathFactory) -> str:
    return f"folder:{tiny_model.make(tmp_path_factory.mktemp('tiny'))}#nf4"


def recipe_on(recipe: Recipe, source: str, digest: bytes, **learner) -> Recipe:
    changed = {"training": "lora", "lora": LoraSection(rank=4, alpha=8.0), "learning_rate": 1e-2, **learner}
    return recipe.model_copy(
        update={
            "model": recipe.model.model_copy(update={"source": source, "hash": digest.hex()}),
            "learner": recipe.learner.model_copy(update=changed),
        }
    )


def test_a_model_is_rounded_once_for_all_nodes(source: str, tmp_path: Path) -> None:
    files = prepare(source, tmp_path, lambda _: None)
    plain = prepare(source.removesuffix("#nf4"), tmp_path, lambda _: None)
    assert files.hash != plain.hash and files.folder != plain.folder
    exact = read_state(plain.weights)
    for name, value in read_state(files.weights).items():
        is_packed = name.endswith("_proj.weight")
        assert torch.equal(value, exact[name]) != is_packed
        if is_packed:
            assert torch.equal(QuantisedWeight(value, NF4).wide(), value)


@pytest.mark.slow
@pytest.mark.parametrize("objective", ["gepo_vcpo", "vcpo"], ids=["plain", "score norms"])
@pytest.mark.parametrize("checkpointing", [False, True])
def test_steps_are_those_of_a_base_in_bf16(
    recipe: Recipe, source: str, tmp_path: Path, objective: str, checkpointing: bool
) -> None:
    """Bit for bit, also after another version was followed."""
    torch.set_num_threads(1)
    files = prepare(source, tmp_path, lambda _: None)
    chosen = recipe_on(recipe, source, files.hash, gradient_checkpointing=checkpointing)
    chosen = chosen.model_copy(update={"objective": chosen.objective.model_copy(update={"name": objective})})
    wide = Policy.load(chosen, tmp_path)
    packed = Policy(load_bf16(source, tmp_path), chosen.learner, wide.version, lora=lora_of(chosen), quantises=True)
    assert sum(value.nbytes for value in packed.module.buffers()) > 0
    step = step_run.draw(wide, PLAN)
    for _ in range(2):
        for policy in (wide, packed):
            done = apply_gradient(policy, compute_gradient(policy, collate(step, 64), chosen), chosen, 1.0)
            assert not done.skipped and done.metrics["grad_norm"] > 0
        assert wide.write_weights(tmp_path / "wide") == packed.write_weights(tmp_path / "packed")
    packed.follow(files.weights, Version(0, 0, files.hash))
    packed.follow(tmp_path / "wide", Version(1, 2, bytes(32)))
    assert packed.write_weights(tmp_path / "again") == wide.write_weights(tmp_path / "wide")


def test_in_bfloat16_a_layer_runs_unmerged_with_the_same_results(monkeypatch):
    torch.manual_seed(0)
    module = torch.nn.Sequential(torch.nn.Linear(64, 128))
    module[0].weight.data = QuantisedWeight(module[0].weight, NF4).wide()
    (adapter,) = adapt(module, Lora(4, 8.0, ("0",), random_residuals=True), {}, quantises=True).values()
    value = torch.randn(2, 5, 64, requires_grad=True)
    for factor in (adapter.a, adapter.b):
        torch.nn.init.normal_(factor, std=0.1)

    def results(is_bfloat16):
        with torch.autocast("cpu", enabled=is_bfloat16):
            output = module(value).float()
        return output, *torch.autograd.grad(output.square().sum(), (value, adapter.a, adapter.b))

    exact = results(False)
    monkeypatch.delattr("p2prl.trainer.model.adapters.merge")
    for merged, unmerged in zip(exact, results(True), strict=True):
        assert (unmerged - merged).norm() < 0.01 * merged.norm()
