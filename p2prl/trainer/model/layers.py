"""Layers that store their matrices in bf16 and compute in float32, or in what autocast picks.

A matrix is converted for one product at a time, and again in the backward pass. Its gradient is float32. Parameters keep
their names and shapes, and layers their types. A matrix that any other kind of layer uses is left in float32.
"""

import threading
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from functools import lru_cache
from pathlib import Path
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.errors import LearnerError
from p2prl.models.load import load_mapped
from p2prl.models.lora import is_conv1d
from p2prl.models.tensor_cores import TILE, tiled_linear

MAX_SCRATCH = 2**21  # A reused buffer has at most this many elements, since larger tensors don't come from the heap.
_skips_weights = False
_accumulates = False


@contextmanager
def no_weight_grads() -> Iterator[None]:
    """Skip weight gradients within the block. Autograd does not tell a custom function that they were not requested."""
    global _skips_weights
    _skips_weights = True
    try:
        yield
    finally:
        _skips_weights = False


@contextmanager
def accumulating_in_place(is_on: bool) -> Iterator[None]:
    """Within, backward passes add a matrix's gradient straight to its `grad`, unseen by hooks and by `autograd.grad`.

    That spares each micro-batch a new tensor for every matrix, and three of the embeddings' size.
    """
    global _accumulates
    _accumulates = is_on
    try:
        yield
    finally:
        _accumulates = False


def gradient_buffer(weight: Tensor) -> tuple[Tensor, Tensor | None]:
    """Return the float32 tensor to which a backward pass adds the weight's gradient, and what the pass returns for it."""
    if _accumulates and weight.grad is not None:
        return weight.grad, None
    zeros = torch.zeros_like(weight, dtype=torch.float32)
    if _accumulates:
        weight.grad = zeros
    return zeros, None if _accumulates else zeros


def needs_weight_grad(ctx: Any, index: int) -> bool:
    """Return whether a backward pass must compute the gradient of the weight that is argument number `index`."""
    return ctx.needs_input_grad[index] and not _skips_weights


def load_bf16(source: str, cache: Path) -> nn.Module:
    """Return the base model with bf16 matrices, which map its file."""
    module = load_mapped(source, cache)
    narrow(module)
    return module


@torch.no_grad()
def narrow(module: nn.Module) -> None:
    """Store matrices in bf16 where only linear layers and embeddings of the usual kind use them, and all else in float32."""
    users = defaultdict(list)
    for layer in module.modules():
        for weight in layer.parameters(recurse=False):
            users[weight].append(layer)
    # Mamba multiplies by these matrices itself, and rounds its last hidden states to the dtype of the output layer.
    wide = {layer for name, layer in module.named_modules() if name.endswith(".dt_proj")}
    if hasattr(module, "backbone"):
        wide.add(module.get_output_embeddings())  # pyright: ignore[reportCallIssue]
    for weight, layers in users.items():
        if weight.ndim != 2 or wide.intersection(layers) or not all(map(_is_plain, layers)):
            weight.data = weight.data.float()
            continue
        weight.data = weight.data.bfloat16()
        for layer in layers:
            forward: Any = _embedding_forward if isinstance(layer, nn.Embedding) else _linear_forward
            layer.forward = MethodType(forward, layer)


def can_checkpoint(module: nn.Module) -> bool:
    return getattr(module, "supports_gradient_checkpointing", False)


def checkpoint_layers(module: nn.Module, *, is_on: bool = True) -> None:
    """Make layers keep only their input and run again in the backward pass.

    transformers does so only in training mode; the mode is set on the layers that checkpoint and on nothing inside
    them, so that dropout stays off: the policy that is trained is the one that was sampled from.
    """
    model: Any = module
    if not can_checkpoint(module):
        raise LearnerError("this model has no gradient checkpointing; set learner.gradient_checkpointing = false")
    if not any(getattr(layer, "gradient_checkpointing", False) for layer in module.modules()):  # Each call adds a hook.
        model.activation_checkpointing_enable({"use_reentrant": False})
    for layer in module.modules():
        if getattr(layer, "gradient_checkpointing", False):
            layer.training = is_on


def upcast_weight(weight: Tensor, value: Tensor) -> Tensor:
    """Return the weight in `value`'s dtype, valid until the next call. Under autocast it is returned unchanged."""
    if torch.is_autocast_enabled(value.device.type) or weight.dtype == value.dtype:
        return weight
    if not weight.is_cpu or weight.numel() > MAX_SCRATCH:
        return weight.to(value.dtype)
    return _scratch(weight.numel(), value.dtype, threading.get_ident()).view(weight.shape).copy_(weight)


@lru_cache(maxsize=8)
@torch.inference_mode(False)
def _scratch(size: int, dtype: torch.dtype, thread: int) -> Tensor:
    """A buffer for upcast weights. Short-lived copies would leave holes between the saved activations on the heap."""
    return torch.empty(size, dtype=dtype)


@contextmanager
def temporary_scratch() -> Iterator[None]:
    """Drop the buffers for upcast weights after the block, so that fake ones never reach a real model."""
    try:
        yield
    finally:
        _scratch.cache_clear()


def _is_plain(layer: nn.Module) -> bool:
    if isinstance(layer, nn.Embedding):
        is_lookup = type(layer).forward is nn.Embedding.forward or hasattr(layer, "embed_scale")
        return is_lookup and layer.max_norm is None and not layer.scale_grad_by_freq
    return type(layer) is nn.Linear or is_conv1d(layer)


def _linear_forward(layer: Any, input: Tensor) -> Tensor:
    return _Linear.apply(input, layer.weight, layer.bias, is_conv1d(layer))


def _embedding_forward(layer: Any, input: Tensor) -> Tensor:
    rows: Any = _Embedding.apply(input, layer.weight, layer.padding_idx)
    return rows * layer.embed_scale if hasattr(layer, "embed_scale") else rows


class _Linear(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, weight: Tensor, bias: Tensor | None, transposed: bool) -> Tensor:
        ctx.save_for_backward(value, weight)
        ctx.transposed = transposed
        ctx.weight = weight  # A checkpoint returns a detached copy of a saved tensor.
        ctx.is_tiled = weight.numel() > TILE and not transposed and not torch.is_autocast_enabled(value.device.type)
        if ctx.is_tiled:
            return tiled_linear(value, weight, bias)
        upcast = upcast_weight(weight, value)
        return nn.functional.linear(value, upcast.t() if transposed else upcast, bias)

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        value, weight = ctx.saved_tensors
        grad_output = grad_outputs[0]
        grads = list[Tensor | None]([None] * 4)
        if ctx.needs_input_grad[0] and ctx.is_tiled:
            grads[0] = tiled_linear(grad_output, weight.t())
        elif ctx.needs_input_grad[0]:
            upcast = upcast_weight(weight, grad_output)
            grads[0] = (grad_output @ (upcast.t() if ctx.transposed else upcast)).to(value.dtype)
        grad_output = grad_output.flatten(0, -2)
        if needs_weight_grad(ctx, 1):
            value = value.to(grad_output.dtype).flatten(0, -2)
            factors = (value.t(), grad_output) if ctx.transposed else (grad_output.t(), value)
            if _accumulates and ctx.weight.grad is not None and value.dtype == torch.float32:
                ctx.weight.grad.addmm_(*factors)
            else:
                grads[1] = torch.mm(*factors).float()
        if ctx.needs_input_grad[2]:
            grads[2] = grad_output.sum(0, dtype=torch.float32)
        return tuple(grads)


class _Embedding(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, ids: Tensor, weight: Tensor, padding: int | None) -> Tensor:
        ctx.save_for_backward(ids)
        ctx.weight = weight
        ctx.padding = padding
        return nn.functional.embedding(ids, weight).float()

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        if not needs_weight_grad(ctx, 1):
            return None, None, None
        (ids,) = ctx.saved_tensors
        grad_output = grad_outputs[0].flatten(0, -2)
        ids = ids.flatten()
        if ctx.padding is not None:
            grad_output = grad_output * (ids != ctx.padding)[:, None]
        total, returned = gradient_buffer(ctx.weight)
        total.index_add_(0, ids, grad_output)
        return None, returned, None
