"""LoRA in training: layers that run on merged weights, and gradients for A and B.

In: a module, the recipe's rank, alpha and targets. Out: the module with `Adapter`s, whose A and B are trained.

peft runs W x + s B A x; a node here runs the bf16 rounding of W + s B A (`models/lora.py`), made from the bf16 A and B
that are published. So the forward pass runs on that rounding too, and the gradient goes straight through it to A and B,
without the gradient of W ever being made: dB = s g (A a)^T, dA = s (B^T g) a^T, for input a and output gradient g.

Invariants: the module's parameters keep their names, shapes and number; only the adapted weights change; with B = 0 an
adapter changes nothing.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.errors import LearnerError
from p2prl.models.load import load_module
from p2prl.models.lora import HALVES, Pair, Target, find_targets, is_conv1d, merge, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.packed import NF4, PackedWeight
from p2prl.trainer.parallel.ranks import put

# Matrices that lie in bf16 while the model computes in float32, or in what autocast picks.
#
# A matrix is widened for one product at a time, and again in the backward pass. Its gradient is float32.
#
# Invariants: parameters keep their names and shapes, and layers their types;
# a matrix that any other layer uses stays as it is.

_skips_weights = False


@contextmanager
def activations_only() -> Iterator[None]:
    """Leave the weights out of backward passes within: autograd can't tell a layer of ours that nobody wants theirs."""
    global _skips_weights
    _skips_weights = True
    try:
        yield
    finally:
        _skips_weights = False


def needs_weight(ctx: Any, place: int) -> bool:
    """Return whether a backward pass must give the gradient of the weight at this place of the arguments."""
    return ctx.needs_input_grad[place] and not _skips_weights


def load_narrow(source: str, cache: Path) -> nn.Module:
    """Return version 0 with narrow matrices, without a float32 copy of the whole model where that is possible."""
    module = load_module(source, cache, torch.bfloat16)
    if any(value.dtype == torch.bfloat16 for value in module.buffers()):  # which were rounded, as engines' are not
        module = load_module(source, cache, torch.float32)
    narrow(module)
    return module


@torch.no_grad()
def narrow(module: nn.Module) -> None:
    """Store matrices in bf16 where only linear layers and embeddings of the usual kind use them, and all else in float32."""
    users = defaultdict(list)
    for layer in module.modules():
        for weight in layer.parameters(recurse=False):
            users[weight].append(layer)
    for weight, layers in users.items():
        if weight.ndim != 2 or not all(map(_is_plain, layers)):
            weight.data = weight.data.float()
            continue
        weight.data = weight.data.bfloat16()
        for layer in layers:
            forward: Any = _look_up if isinstance(layer, nn.Embedding) else _multiply
            layer.forward = MethodType(forward, layer)


def checkpoint_layers(module: nn.Module) -> None:
    """Make layers keep only their input and run again in the backward pass.

    transformers does so only in training mode; the mode is set on the layers that checkpoint and on nothing inside
    them, so that dropout stays off: the policy that is trained is the one that was sampled from.
    """
    model: Any = module
    if not getattr(model, "supports_gradient_checkpointing", False):
        raise LearnerError("this model has no gradient checkpointing; set learner.gradient_checkpointing = false")
    model.gradient_checkpointing_enable({"use_reentrant": False})
    for layer in module.modules():
        if getattr(layer, "gradient_checkpointing", False):
            layer.training = True


def widen(weight: Tensor, value: Tensor) -> Tensor:
    """Return the weight in the value's precision; autocast has its own."""
    return weight if torch.is_autocast_enabled(value.device.type) else weight.to(value.dtype)


def _is_plain(layer: nn.Module) -> bool:
    if isinstance(layer, nn.Embedding):
        return type(layer).forward is nn.Embedding.forward and layer.max_norm is None and not layer.scale_grad_by_freq
    return type(layer) is nn.Linear or is_conv1d(layer)


def _multiply(layer: Any, input: Tensor) -> Tensor:
    return _Product.apply(input, layer.weight, layer.bias, is_conv1d(layer))


def _look_up(layer: Any, input: Tensor) -> Tensor:
    return _Rows.apply(input, layer.weight, layer.padding_idx)


class _Product(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, weight: Tensor, bias: Tensor | None, transposed: bool) -> Tensor:
        ctx.save_for_backward(value, weight)
        ctx.transposed = transposed
        wide = widen(weight, value)
        return nn.functional.linear(value, wide.t() if transposed else wide, bias)

    @staticmethod
    def backward(ctx: Any, *returned: Tensor) -> tuple[Tensor | None, ...]:
        value, weight = ctx.saved_tensors
        back = returned[0]
        found = list[Tensor | None]([None] * 4)
        if ctx.needs_input_grad[0]:
            wide = weight.to(back.dtype)
            found[0] = (back @ (wide.t() if ctx.transposed else wide)).to(value.dtype)
        back = back.flatten(0, -2)
        if needs_weight(ctx, 1):
            value = value.to(back.dtype).flatten(0, -2)
            found[1] = (value.t() @ back if ctx.transposed else back.t() @ value).float()
        if ctx.needs_input_grad[2]:
            found[2] = back.sum(0, dtype=torch.float32)
        return tuple(found)


class _Rows(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, ids: Tensor, weight: Tensor, padding: int | None) -> Tensor:
        ctx.save_for_backward(ids)
        ctx.shape = weight.shape
        ctx.padding = padding
        return nn.functional.embedding(ids, weight).float()

    @staticmethod
    def backward(ctx: Any, *returned: Tensor) -> tuple[Tensor | None, ...]:
        if not needs_weight(ctx, 1):
            return None, None, None
        (ids,), back = ctx.saved_tensors, returned[0].flatten(0, -2)
        ids = ids.flatten()
        if ctx.padding is not None:
            back = back * (ids != ctx.padding)[:, None]
        return None, back.new_zeros(ctx.shape).index_add_(0, ids, back), None


@dataclass
class Adapter:
    """The low-rank update of one matrix. a and b have bf16 values; the policy holds their float32 masters."""

    target: Target
    a: nn.Parameter  # [rank, d_in]
    b: nn.Parameter  # [d_out, rank]
    scale: float
    base: Tensor | PackedWeight  # bf16, of the weight's shape; never changes, and may lie on another device

    @property
    def halves(self) -> tuple[tuple[str, nn.Parameter], tuple[str, nn.Parameter]]:
        return (HALVES[0], self.a), (HALVES[1], self.b)

    def merged(self) -> Tensor:
        base = self.base.wide() if isinstance(self.base, PackedWeight) else self.base.to(self.a.device)
        return merge(base, (self.a, self.b), self.scale, self.target.transposed)

    @torch.no_grad()
    def update(self) -> None:
        """Merge the layer's weight, unless each pass does so anew from a packed base."""
        if not isinstance(self.base, PackedWeight):
            put(self.target.weight, self.merged())

    @torch.no_grad()
    def reset(self, source: torch.Generator) -> None:
        """Set B to 0 and A as torch initialises a linear layer."""
        drawn = torch.empty(self.a.shape)
        nn.init.kaiming_uniform_(drawn, a=5**0.5, generator=source)
        self.a.copy_(drawn)
        self.b.zero_()


class AdaptedLayer(nn.Module):
    """A linear layer, or GPT-2's transposed one, whose `weight` is merged. `adapter` is not in the module's state."""

    weight: nn.Parameter
    bias: nn.Parameter | None
    adapter: Adapter

    def matrix(self) -> Tensor:
        """Return the merged weight [d_out, d_in]."""
        weight = self.adapter.merged() if isinstance(self.adapter.base, PackedWeight) else self.weight
        return weight.t() if self.adapter.target.transposed else weight

    def forward(self, input: Tensor) -> Tensor:
        return _Merged.apply(input, self, self.bias, self.adapter.a, self.adapter.b, self.adapter.scale)


class _Merged(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, layer: AdaptedLayer, bias: Tensor | None, a: Tensor, b: Tensor, scale: float):
        ctx.save_for_backward(value, a, b)  # a packed layer's matrix is made again: it would fill the memory
        ctx.layer = layer
        ctx.scale = scale
        return nn.functional.linear(value, widen(layer.matrix(), value), bias)

    @staticmethod
    def backward(ctx: Any, *returned: Tensor) -> tuple[Tensor | None, ...]:
        value, a, b = ctx.saved_tensors
        back = returned[0]
        grad_value = (back @ ctx.layer.matrix().to(back.dtype)).to(value.dtype) if ctx.needs_input_grad[0] else None
        if not needs_weight(ctx, 3):
            return grad_value, None, None, None, None, None
        down = (back @ b.to(back.dtype)).flatten(0, -2) * ctx.scale  # s B^T g
        up = (value.to(back.dtype) @ a.to(back.dtype).t()).flatten(0, -2) * ctx.scale  # s A a
        grad_a = down.t() @ value.to(back.dtype).flatten(0, -2)
        grad_b = back.flatten(0, -2).t() @ up
        return grad_value, None, None, grad_a.to(a.dtype), grad_b.to(b.dtype), None


def adapt(module: nn.Module, lora: Lora, bases: Mapping[str, Tensor], packs: bool = False) -> dict[str, Adapter]:
    """Freeze the module but for new adapters, and return them by their weight's name. Raises ConfigError.

    `bases` may have the module's weights in bf16; those that it lacks are copied, since the module's own will be merged ones.
    `packs`: keep in 4 bits what was rounded so.
    """
    targets = find_targets(module, lora.targets)
    for parameter in module.parameters():
        parameter.requires_grad_(False)
    adapters = {}
    for name, target in targets.items():
        weight = target.weight
        a = nn.Parameter(torch.zeros(lora.rank, target.num_inputs, device=weight.device))
        b = nn.Parameter(torch.zeros(target.num_outputs, lora.rank, device=weight.device))
        packed = PackedWeight(weight.detach(), NF4) if packs else None
        if packed is not None and torch.equal(packed.wide(), weight.detach().bfloat16()):
            base = packed
            del target.layer.weight
            target.layer.packed = base  # moves with the module
        else:
            base = bases[name] if name in bases else weight.detach().bfloat16().clone()
        adapters[name] = Adapter(target, a, b, lora.scale, base)
        vars(target.layer).pop("forward", None)  # of `narrow_layers`
        target.layer.__class__ = AdaptedLayer
        vars(target.layer)["adapter"] = adapters[name]  # not a submodule, so not in the module's state
    return adapters


def read_adapters(adapters: Mapping[str, Adapter], weights: Path) -> dict[str, Pair]:
    """Return A and B of each adapter from a version's file. Raises BadRecord."""
    rank = len(next(iter(adapters.values())).a)
    return read_pairs(weights, {name: adapter.target for name, adapter in adapters.items()}, rank)


@torch.no_grad()
def load_adapters(adapters: Mapping[str, Adapter], pairs: Mapping[str, Pair]) -> None:
    for name, (a, b) in pairs.items():
        adapters[name].a.copy_(a)
        adapters[name].b.copy_(b)
