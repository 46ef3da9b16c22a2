"""Load a model for training, and test whether the trainer's fast paths match plain transformers on it.

The fast paths are bf16 storage, prefix-tree packing and prompt sharing. A list of the model families that allow each would
go stale with the next release of transformers. A probe takes a few passes over a few tokens when the trainer starts.
"""

import gc
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.errors import ConfigError
from p2prl.models.architecture import cache_argument, text_layers
from p2prl.models.load import load_module, prepare
from p2prl.models.reference import PlainModel, completion_logprobs
from p2prl.runtime.failure import is_out_of_memory
from p2prl.trainer.model.layers import load_bf16, no_weight_grads
from p2prl.trainer.packing import packed_states
from p2prl.trainer.shared_prompt import run_prompts

TOLERANCE = 2e-3  # In float32, this bounds the error of a log-prob, and of a gradient relative to its norm.
_PROMPT = (3, 7, 4, 6, 5)  # These token ids are arbitrary.
_COMPLETIONS = ((2, 5, 7), (6, 3, 4))


def load_for_training(source: str, cache: Path) -> tuple[nn.Module, list[str]]:
    """Return the base model in as little memory as its code allows, and notes for the log. Raises ConfigError."""
    module = load_bf16(source, cache)
    files = prepare(source, cache, lambda _: None)
    if files.folder is None:  # Only the built-in model has no folder, and it is known to work.
        return module, []
    expected = PlainModel(files).logprobs(_PROMPT, _COMPLETIONS[0])
    gc.collect()  # The reference is part of a cycle, and keeps the weights file mapped.

    @torch.no_grad()
    def compare(module: nn.Module) -> str:
        gap = float((completion_logprobs(module, _PROMPT, _COMPLETIONS[0]) - expected).abs().max())
        return "" if gap <= TOLERANCE else f"log-probs differ from plain transformers by {gap:.2g}"

    def compare_without_towers(module: nn.Module) -> str:
        _drop_idle_towers(module)
        return compare(module)

    if not (fault := _why_failed(compare_without_towers, module)):
        return module, []
    del module
    module = load_module(source, cache, torch.float32)
    if float32_fault := _why_failed(compare, module):
        raise ConfigError(f"the trainer can't run this model: {float32_fault}; use another model")
    return module, [f"the weights are held in float32, which takes more memory, since bf16 fails the probe: {fault}"]


def why_no_packing(module: nn.Module) -> str:
    """Return why the model can't run on a prefix tree, or "" if log-probs and gradients stay the same."""
    return _why_failed(partial(_compare_with_whole_rows, _packed_logits), module)


def why_no_prompt_sharing(module: nn.Module) -> str:
    """Return why a prompt can't be run once for all its completions, or "" if log-probs and gradients stay the same.

    Recurrent layers, for one, update their cache in place, which breaks the backward pass through the prompt.
    """
    return _why_failed(partial(_compare_with_whole_rows, _logits_after_cached_prompt), module)


def _packed_logits(module: nn.Module, ids: Tensor, prefix_len: int) -> Tensor:
    is_completion = torch.arange(ids.shape[1], device=ids.device).expand_as(ids) > prefix_len
    rows, positions = is_completion.nonzero(as_tuple=True)
    return packed_states(module, ids, rows, positions).unflatten(0, (len(ids), -1))


def _logits_after_cached_prompt(module: nn.Module, ids: Tensor, prefix_len: int) -> Tensor:
    cache, _ = run_prompts(module, ids[:1, :prefix_len], ids.new_zeros(len(ids)))
    return module(input_ids=ids[:, prefix_len:-1], use_cache=True, **cache_argument(module, cache)).logits


def _compare_with_whole_rows(fast_path: Callable[[nn.Module, Tensor, int], Tensor], module: Any) -> str:
    embeddings = module.get_input_embeddings()
    device = embeddings.weight.device
    ids = torch.tensor([(*_PROMPT, *completion) for completion in _COMPLETIONS], device=device)
    prefix_len = len(_PROMPT) - 1
    # The gradient at the prompt's embeddings has passed through every layer's cache, and takes no memory to speak of.
    scale_delta = torch.zeros(prefix_len, 1, device=device, requires_grad=True)

    def scale_prompt(_layer: nn.Module, _inputs: object, output: Tensor) -> Tensor:
        has_prompt = output.shape[1] >= prefix_len
        return (
            output * (1 + nn.functional.pad(scale_delta, (0, 0, 0, output.shape[1] - prefix_len)))
            if has_prompt
            else output
        )

    def measure(logits: Tensor) -> tuple[Tensor, Tensor]:
        logp = logits.float().log_softmax(-1).gather(2, ids[:, prefix_len + 1 :, None])
        with no_weight_grads():
            return logp.detach(), torch.autograd.grad(logp.sum(), scale_delta)[0]

    with embeddings.register_forward_hook(scale_prompt), torch.enable_grad():
        plain_logp, plain_gradient = measure(module(input_ids=ids[:, :-1], use_cache=False).logits[:, prefix_len:])
        logp, gradient = measure(fast_path(module, ids, prefix_len))
    if not (gap := float((logp - plain_logp).abs().max())) <= TOLERANCE:
        return f"log-probs differ by {gap:.2g}"
    if not (gradient - plain_gradient).norm() <= TOLERANCE * max(1.0, float(plain_gradient.norm())):
        return "the gradient differs"
    return ""


def _drop_idle_towers(module: nn.Module) -> None:
    """Free the parameters of image and audio layers that text never reaches, so that they need no optimiser state."""
    idle = set(module.modules()) - text_layers(module)
    if not idle:
        return
    hooks = [layer.register_forward_pre_hook(lambda called, _: idle.discard(called)) for layer in idle]
    try:
        completion_logprobs(module, _PROMPT, _COMPLETIONS[0])
    finally:
        for hook in hooks:
            hook.remove()
    for layer in idle:
        for name, _ in list(layer.named_parameters(recurse=False)):
            setattr(layer, name, None)


def _why_failed(probe: Callable[[nn.Module], str], module: nn.Module) -> str:
    """Return what the probe found, or the error that the model's code raised."""
    try:
        return probe(module)
    except Exception as error:  # Model code raises errors of every kind.
        if is_out_of_memory(error):
            raise
        return f"{type(error).__name__}: {str(error)[:120]}"
