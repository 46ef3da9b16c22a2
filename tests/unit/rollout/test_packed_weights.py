"""Packed weights give the log-probs of float32, under every version."""

import numpy as np
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel

from p2prl.models.tensors import load_into, write_state
from p2prl.rollout import packed_weights
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine
from tests import factories
from tests.unit.rollout.answers import FREE, plain_logprobs
from tests.unit.rollout.test_changing_weights import random_llama

pytestmark = pytest.mark.skipif("fbgemm" not in torch.backends.quantized.supported_engines, reason="needs an x86 CPU")


def random_gpt2(seed):
    """Its matrices are transposed, have biases, and are tied."""
    torch.manual_seed(seed)
    module = GPT2LMHeadModel(GPT2Config(vocab_size=50, n_embd=16, n_layer=2, n_head=2)).eval()
    for weight in module.parameters():
        weight.data.normal_(0, 0.3)
    return module


@pytest.mark.slow
@pytest.mark.parametrize("make", [random_llama, random_gpt2])
@pytest.mark.parametrize(("is_short", "kernel"), [(False, "linear_dynamic_fp16"), (True, "_linear_pointwise")])
def test_packed_weights_follow_versions_and_can_be_switched_off(monkeypatch, tmp_path, make, is_short, kernel):
    monkeypatch.setattr(packed_weights, "MIN_VALUES", 1)
    engine = TransformersEngine(ModuleWeights(make(0)), (), 0, is_probed=True, has_short_completions=is_short)
    for step in (1, 2, 3):
        plain = make(step)
        write_state(plain, tmp_path / "weights")
        load_into(plain, tmp_path / "weights")
        engine.load(tmp_path / "weights", factories.version(step))
        if step == 3:
            next(filter(None, engine.configurations()))
        with torch.autograd.profiler.profile() as profile:
            ((completion,),) = engine.generate([[5, 6, 7]], 1, FREE, 0).completions
        assert any(kernel in event.name for event in profile.function_events) == (step < 3)
        expected = plain_logprobs(plain, [5, 6, 7], completion, FREE)
        np.testing.assert_allclose(np.frombuffer(completion.logprobs, "<f4"), expected, atol=1e-4, rtol=0)


def test_a_matrix_beyond_float16_stays_plain():
    layer = torch.nn.Linear(512, 512, bias=False).requires_grad_(False)
    layer.weight.fill_(2.0**17)
    packed_weights.pack_layers(layer)
    assert (layer(torch.eye(512)) == 2.0**17).all()


def test_a_matrix_in_several_blocks_gives_the_same_products_and_unpacks_whole(monkeypatch):
    monkeypatch.setattr(packed_weights, "BLOCK_VALUES", 2**16)
    layer = torch.nn.Linear(512, 601, bias=False).requires_grad_(False)
    weight = torch.randint(-100, 100, (601, 512), generator=torch.Generator().manual_seed(0)).float()
    (packed,) = packed_weights.pack_layers(layer).values()
    packed.copy_(weight)
    assert torch.equal(layer(torch.eye(512)[None]), weight.t()[None])
    packed.unpack()
    assert torch.equal(layer.weight, weight)
