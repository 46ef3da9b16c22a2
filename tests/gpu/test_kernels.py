"""What p2prl assumes about a device's kernels."""

import random
import subprocess
import sys
from itertools import pairwise
from unittest.mock import Mock

import pytest
import torch
from torch.nn.functional import scaled_dot_product_attention
from transformers import AutoModelForCausalLM, Qwen3Config

from p2prl.models.attention import keep_attention_fused
from p2prl.models.lora import merge
from p2prl.models.lora_rule import Lora
from p2prl.models.packed_attention import AttentionLayer
from p2prl.models.quantised import NF4, QuantisedWeight, round_matrices
from p2prl.models.tensors import write_state
from p2prl.records import Sampling, Version
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine, float32_logits
from p2prl.runtime.failure import is_out_of_memory
from p2prl.trainer import packing
from p2prl.trainer.model.lm_head import FrozenLogprobs, LmHead, Tokens
from p2prl.trainer.packing import SharedPrefix, packed_states

LENGTH = 200  # no size of the model below


def tiny_model():
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "head_dim": 16, "vocab_size": 32}
    return AutoModelForCausalLM.from_config(Qwen3Config(num_attention_heads=4, num_key_value_heads=2, **sizes))


def test_the_output_layer_gives_float32(device):
    head = torch.nn.Linear(64, 32).bfloat16()
    hidden = torch.randn(2, 1, 64).bfloat16()
    wanted = float32_logits(head, hidden)
    assert torch.allclose(float32_logits(head.to(device), hidden.to(device)).cpu(), wanted, atol=1e-4)


def test_the_trainers_output_layer_agrees_in_bfloat16(device):
    head = LmHead(tiny_model().bfloat16().to(device))
    ids = torch.arange(8, device=device)
    hidden = torch.randn(8, 64, device=device).bfloat16().requires_grad_()
    results = []
    for states in (hidden, hidden.float()):
        logp, _ = head.logprobs(states, Tokens(ids, torch.ones(8, device=device), ids, 8))
        results.append((logp, *torch.autograd.grad(logp.sum(), (hidden, head.layer.weight))))
    assert all((ours - plain).norm() < 0.02 * plain.norm() for ours, plain in zip(*results, strict=True))


def test_a_prompt_that_runs_apart_gives_the_same_gradient(device):
    module = tiny_model().float().to(device)
    ids = torch.randint(32, (1, LENGTH), device=device)
    positions = torch.arange(LENGTH - 20, LENGTH, device=device)
    weight = module.model.layers[0].self_attn.k_proj.weight
    (wanted,) = torch.autograd.grad(module(ids).logits[0, positions - 1].square().sum(), weight)
    prefix = SharedPrefix(module, ids[0, :-21].tolist(), ids.device)
    packed_states(module, ids, positions * 0, positions, prefix).square().sum().backward()
    prefix.finish()
    assert (weight.grad - wanted).norm() < 1e-3 * wanted.norm()


@pytest.mark.gpu
def test_cuda_graphs_decode_like_eager_steps(tmp_path):
    """Rows and lengths pass through several buckets. The graphs outlive an update, and are made anew after a sleep."""
    weights = ModuleWeights(tiny_model().float(), device="cuda")
    paths = [tmp_path / "first", tmp_path / "second"]
    versions = [Version(0, 0, write_state(tiny_model(), path)) for path in paths]
    results = []
    for compiles in (True, False):
        engine = TransformersEngine(weights, (1,), 0, is_probed=compiles)
        results.append([])
        for number, sleeps in ((0, False), (1, False), (0, True)):
            if sleeps:
                engine.sleep()
            engine.load(paths[number], versions[number])
            groups = engine.generate([[2] * 50, [3] * 9], 16, Sampling(1.0, 1.0, 0, 100), number).completions
            results[-1] += [each.token_ids for group in groups for each in group]
    assert sum(ours != eager for ours, eager in zip(*results, strict=True)) <= 2  # Rounding may tip a token.


def test_float32_attention_keeps_no_weights(device):
    keep_attention_fused()
    shapes = []

    def note(tensor: torch.Tensor) -> torch.Tensor:
        shapes.append(tensor.shape[-2:])
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        tiny_model().float().to(device)(torch.ones(1, LENGTH, dtype=torch.long, device=device))
    assert (LENGTH, LENGTH) not in shapes


def test_packing_keeps_rounded_matrices(device):
    pytest.importorskip("bitsandbytes")
    module = tiny_model().bfloat16()
    round_matrices(module)
    weight = module.model.layers[0].mlp.up_proj.weight.detach()
    assert torch.equal(QuantisedWeight(weight.to(device), NF4).wide().cpu(), weight)


@pytest.mark.parametrize(("rank", "alpha", "transposed"), [(4, 32.0, False), (3, 32.0, True), (16, 24.0, False)])
def test_merged_adapters_have_the_cpus_bits(device, monkeypatch, rank, alpha, transposed):
    torch.manual_seed(0)
    base = (0.02 * torch.randn(1100, 700)).bfloat16()
    inputs, outputs = base.shape if transposed else base.shape[::-1]
    pair = (0.02 * torch.randn(rank, inputs)).bfloat16(), (0.002 * torch.randn(outputs, rank)).bfloat16()
    for rule in (Lora(rank, alpha, ()), Lora(rank, alpha, (), random_residuals=True)):
        wanted = merge(base, pair, rule, transposed)
        with monkeypatch.context() as patch:
            patch.setattr("p2prl.models.lora.can_compile", lambda _: True)  # A CPU then runs the GPU's expression.
            assert torch.equal(merge(base.to(device), pair, rule, transposed).cpu(), wanted)


@pytest.mark.parametrize("cap", [None, 2.0])
def test_a_frozen_output_layer_gets_its_gradient_in_the_forward_pass(device, monkeypatch, cap):
    monkeypatch.setattr("p2prl.trainer.model.lm_head.FUSED_LOGITS", 20 * 300)
    torch.manual_seed(0)
    dtype, tolerance = (torch.float32, 1e-5) if device == "cpu" else (torch.bfloat16, 1e-2)
    hidden = torch.randn(50, 64, device=device).to(dtype).requires_grad_()
    weight = (0.3 * torch.randn(300, 64, device=device)).to(dtype)
    ids, temperature = torch.randint(300, (50,), device=device), 0.5 + torch.rand(50, device=device)
    logits = hidden.double() @ weight.double().t()
    plain = torch.distributions.Categorical(
        logits=((logits / cap).tanh() * cap if cap else logits) / temperature[:, None]
    )
    logp, entropy = FrozenLogprobs.apply(hidden, weight, ids, temperature, cap)
    torch.testing.assert_close(
        (logp, entropy), (plain.log_prob(ids).float(), plain.entropy().float()), atol=1e-4, rtol=1e-4
    )
    factors = torch.randn(50, device=device)
    ours, wanted = (
        torch.autograd.grad((each * factors).sum(), hidden)[0].float() for each in (logp, plain.log_prob(ids))
    )
    assert (ours - wanted).norm() < tolerance * wanted.norm()


def plain_varlen(query, key, value, cu_seq_q, cu_seq_k, max_q, max_k, scale, window_size, **_):
    """What the GPU's kernel computes: each sequence's last query is aligned with its last key."""
    outputs = []
    for (begin, end), (first, last) in zip(pairwise(cu_seq_q.tolist()), pairwise(cu_seq_k.tolist()), strict=True):
        assert end - begin <= max_q and last - first <= max_k
        ages = torch.arange(last - first)[-(end - begin) :, None] - torch.arange(last - first)
        sees = (ages >= -window_size[1]) & ((ages <= window_size[0]) | (window_size[0] < 0))
        parts = (each.transpose(0, 1) for each in (query[begin:end], key[first:last], value[first:last]))
        outputs.append(scaled_dot_product_attention(*parts, sees, scale=scale, enable_gqa=True).transpose(0, 1))
    return torch.cat(outputs)


@pytest.mark.parametrize("window", [None, 5, 150])
def test_one_attention_call_gives_what_the_blocks_give(device, monkeypatch, window):
    kernel = Mock(wraps=plain_varlen if device == "cpu" else packing.varlen_attn)
    monkeypatch.setattr(packing, "varlen_attn", kernel)
    dice = random.Random(0)
    prompts = [dice.choices(range(3), k=length) for length in (1, 90, 300)]
    sequences = [prompt + dice.choices(range(3), k=length) for prompt in prompts for length in (0, 1, 1, 40, 270)]
    tree = packing.PrefixTree(sequences, torch.device(device))
    dtype, tolerance = (torch.float32, 1e-5) if device == "cpu" else (torch.bfloat16, 2e-2)
    given = [torch.randn(len(tree.ids), heads, 64, device=device).to(dtype).requires_grad_() for heads in (4, 2, 2)]
    weights = torch.randn_like(given[0])
    results = []
    for is_one_call in (True, False):
        monkeypatch.setattr(packing, "has_varlen_kernel", lambda *_, answer=is_one_call: answer)
        output = tree.attend(AttentionLayer(0, 0.2, window), *given)
        assert kernel.call_count == 1
        results.append((output, *torch.autograd.grad(output, given, weights)))
        kernel.call_count = 1  # The backward pass may call it again, to spare memory.
    assert all(
        (ours - plain).float().norm() < tolerance * plain.float().norm() for ours, plain in zip(*results, strict=True)
    )


def test_lack_of_memory_is_recognised(device):
    with pytest.raises(RuntimeError) as raised:
        torch.empty(2**50, dtype=torch.uint8, device=device)
    assert is_out_of_memory(raised.value)


@pytest.mark.gpu
def test_a_sticky_error_is_of_the_kind_that_ends_a_trainer():
    program = "import torch; torch.zeros(1, device='cuda')[torch.tensor([5], device='cuda')].item()"
    assert "AcceleratorError" in subprocess.run([sys.executable, "-c", program], capture_output=True, text=True).stderr
