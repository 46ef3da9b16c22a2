"""What p2prl assumes about a device's kernels, each tried in a moment; for `gpu_check`."""

import tempfile
from importlib.util import find_spec
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM, Qwen3Config

from p2prl.models.attention import keep_attention_fused
from p2prl.models.lora import merge
from p2prl.models.lora_rule import Lora
from p2prl.models.quantised import NF4, QuantisedWeight, round_matrices
from p2prl.models.tensors import write_state
from p2prl.records import Sampling, Version
from p2prl.rollout.decoding.step import can_compile
from p2prl.rollout.module_weights import ModuleWeights
from p2prl.rollout.transformers_engine import TransformersEngine, float32_logits
from p2prl.runtime.failure import is_out_of_memory
from p2prl.trainer.model.lm_head import LmHead, Tokens
from p2prl.trainer.packing import SharedPrefix, packed_states

LENGTH = 200  # no size of the model below


def tiny_model():
    sizes = {"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1, "head_dim": 16, "vocab_size": 32}
    return AutoModelForCausalLM.from_config(Qwen3Config(num_attention_heads=4, num_key_value_heads=2, **sizes))


def the_output_layer_gives_float32(device: str) -> bool:
    head = torch.nn.Linear(64, 32).bfloat16()
    hidden = torch.randn(2, 1, 64).bfloat16()
    wanted = float32_logits(head, hidden)
    return torch.allclose(float32_logits(head.to(device), hidden.to(device)).cpu(), wanted, atol=1e-4)


def the_trainers_output_layer_agrees_in_bfloat16(device: str) -> bool:
    head = LmHead(tiny_model().bfloat16().to(device))
    ids = torch.arange(8, device=device)
    hidden = torch.randn(8, 64, device=device).bfloat16().requires_grad_()
    results = []
    for states in (hidden, hidden.float()):
        logp, _ = head.logprobs(states, Tokens(ids, torch.ones(8, device=device), ids, 8))
        results.append((logp, *torch.autograd.grad(logp.sum(), (hidden, head.layer.weight))))
    return all((ours - plain).norm() < 0.02 * plain.norm() for ours, plain in zip(*results, strict=True))


def a_prompt_that_runs_apart_gives_the_same_gradient(device: str) -> bool:
    module = tiny_model().float().to(device)
    ids = torch.randint(32, (1, LENGTH), device=device)
    positions = torch.arange(LENGTH - 20, LENGTH, device=device)
    weight = module.model.layers[0].self_attn.k_proj.weight
    (wanted,) = torch.autograd.grad(module(ids).logits[0, positions - 1].square().sum(), weight)
    prefix = SharedPrefix(module, ids[0, :-21].tolist(), ids.device)
    packed_states(module, ids, positions * 0, positions, prefix).square().sum().backward()
    prefix.finish()
    return bool((weight.grad - wanted).norm() < 1e-3 * wanted.norm())


def cuda_graphs_decode_like_eager_steps(device: str) -> bool:
    """The rows and their lengths pass through several buckets, and the engine sleeps between two requests."""
    weights = ModuleWeights(tiny_model().float(), device=device)
    results = []
    for compiles in (True, False):
        engine = TransformersEngine(weights, (1,), 0, is_probed=compiles)
        for seed in range(2):
            with tempfile.TemporaryDirectory() as folder:
                path = Path(folder, "weights")
                version = Version(0, 0, write_state(weights.module, path))
                engine.sleep()
                engine.load(path, version)
            groups = engine.generate([[2] * 50, [3] * 9], 16, Sampling(1.0, 1.0, 0, 100), seed).completions
        results.append([each.token_ids for group in groups for each in group])
    return sum(ours != eager for ours, eager in zip(*results, strict=True)) <= 1  # rounding may tip a token


def float32_attention_keeps_no_weights(device: str) -> bool:
    keep_attention_fused()
    shapes = []

    def note(tensor: torch.Tensor) -> torch.Tensor:
        shapes.append(tensor.shape[-2:])
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(note, lambda tensor: tensor):
        tiny_model().float().to(device)(torch.ones(1, LENGTH, dtype=torch.long, device=device))
    return (LENGTH, LENGTH) not in shapes


def packing_keeps_rounded_matrices(device: str) -> bool:
    module = tiny_model().bfloat16()
    round_matrices(module)
    weight = module.model.layers[0].mlp.up_proj.weight.detach()
    return torch.equal(QuantisedWeight(weight.to(device), NF4).wide().cpu(), weight)


def merged_adapters_have_the_cpus_bits(device: str) -> bool:
    base = torch.randn(256, 256).bfloat16()
    pair = torch.randn(16, 256).bfloat16(), torch.randn(256, 16).bfloat16()
    rules = (Lora(16, 32.0, ()), Lora(16, 32.0, (), random_residuals=True))
    return all(torch.equal(merge(base.to(device), pair, lora).cpu(), merge(base, pair, lora)) for lora in rules)


def lack_of_memory_is_recognised(device: str) -> bool:
    try:
        torch.empty(2**50, dtype=torch.uint8, device=device)
    except RuntimeError as error:
        return is_out_of_memory(error)
    return False


def check_assumptions(device: str) -> dict[str, str]:
    """Return "holds" or "wrong..." for each. Apple's GPUs only generate, so they need less."""
    checks = [the_output_layer_gives_float32, merged_adapters_have_the_cpus_bits]
    if device != "mps":
        checks += [float32_attention_keeps_no_weights, lack_of_memory_is_recognised]
        checks += [the_trainers_output_layer_agrees_in_bfloat16, a_prompt_that_runs_apart_gives_the_same_gradient]
        checks += [cuda_graphs_decode_like_eager_steps] if can_compile(torch.device(device)) else []
        checks += [packing_keeps_rounded_matrices] if find_spec("bitsandbytes") else []
    found = {}
    for check in checks:
        try:
            found[check.__name__] = "holds" if check(device) else "wrong"
        except Exception as error:  # noqa: BLE001  # an error is a result too
            found[check.__name__] = f"wrong: {type(error).__name__}: {error}"[:500]
    return found
