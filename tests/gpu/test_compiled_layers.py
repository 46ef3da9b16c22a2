"""Layers are compiled once, and only where they compute what plain transformers computes.

A CPU traces the same graphs, and runs them without generating kernels.
"""

from functools import partial

import pytest
import torch
from torch._dynamo.utils import counters

from benchmarks.gpu.process_arms import made_up_step
from benchmarks.gpu.workload import TINY
from p2prl.models.load import prepare
from p2prl.trainer import compile_probe
from p2prl.trainer.collate import collate
from p2prl.trainer.model import compiled_layers
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
WORK = TINY._replace(hidden=32, inner=48, layers=3, head_dim=16, max_tokens=140, end_chance=0.005)


@pytest.fixture
def loaded(device, tmp_path, monkeypatch):
    source = f"folder:{WORK.model(tmp_path)}"
    recipe = WORK.recipe(source, prepare(source, tmp_path, lambda _: None).hash)
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"compute": "bfloat16"})})
    if device == "cpu":
        monkeypatch.setattr(torch, "compile", partial(torch.compile, backend="aot_eager"))
    compiled_layers._compiled_forward.cache_clear()
    torch.compiler.reset()
    counters.clear()
    yield Policy.load(recipe, tmp_path, device), recipe
    compiled_layers._compiled_forward.cache_clear()


def gradient_of(policy, recipe, budget, work=WORK):
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"micro_batch_tokens": budget})})
    return compute_gradient(policy, collate(made_up_step(work, recipe, policy.version), 8), recipe)


def flat(result):
    return torch.cat([part.flatten() for part in result.gradient])


def test_one_compilation_serves_all_layers_and_lengths(loaded):
    policy, recipe = loaded
    apply_gradient(policy, gradient_of(policy, recipe, 8192), recipe, 1.0)
    plain = flat(gradient_of(policy, recipe, 8192))
    others = counters["stats"]["unique_graphs"]  # On a card, the merge and the output layer are compiled by now.
    assert compile_probe.compile_layers(policy) == ""
    num_graphs = counters["stats"]["unique_graphs"]
    assert 0 < num_graphs - others <= 6
    assert (flat(gradient_of(policy, recipe, 8192)) - plain).norm() < 0.05 * plain.norm()
    with policy.checkpointing():
        assert (flat(gradient_of(policy, recipe, 8192)) - plain).norm() < 0.05 * plain.norm()
    for prompt_tokens in (64, 3):
        gradient_of(policy, recipe, 8192, WORK._replace(prompt_tokens=prompt_tokens))
    assert (flat(gradient_of(policy, recipe, 300)) - plain).norm() < 0.05 * plain.norm()
    assert counters["stats"]["unique_graphs"] == num_graphs


@pytest.mark.parametrize("fault", ["raises", "differs"])
def test_layers_stay_plain_where_the_compiled_ones_fail(loaded, monkeypatch, fault):
    def wrongly(forward):
        if fault == "raises":
            raise RuntimeError("no compiler")
        return lambda *args, **kwargs: forward(*args, **kwargs).roll(1, -1)

    policy, recipe = loaded
    plain = flat(gradient_of(policy, recipe, 8192))
    monkeypatch.setattr(compiled_layers, "for_any_size", wrongly)
    assert ("no compiler" if fault == "raises" else "differ") in compile_probe.compile_layers(policy)
    assert (flat(gradient_of(policy, recipe, 8192)) - plain).norm() < 0.05 * plain.norm()
