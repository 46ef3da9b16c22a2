"""LoRA in training: layers that run on merged weights, and gradients for A and B.

peft runs W x + s B A x; a node here runs the bf16 rounding of W + s B A (`models/lora.py`), made from the bf16 A and B
that are published. So the forward pass runs on that rounding too, and the gradient goes straight through it to A and B,
without the gradient of W ever being made: dB = s g (A a)^T, dA = s (B^T g) a^T, for input a and output gradient g.

A base in 4 bits has no room for merged matrices, and merging in each pass takes longer than a GPU's products in bfloat16.
So in that precision alone it runs unmerged, which leaves out one rounding to bf16 among the many of such a pass.

Invariants: the module's parameters keep their names, shapes and number; only the adapted weights change; with B = 0 an
adapter changes nothing.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.models.lora import HALVES, Pair, Target, find_targets, merge, merge_into, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.quantised import NF4, QuantisedWeight
from p2prl.trainer.model.layers import needs_weight_grad, upcast_weight
from p2prl.trainer.parallel.ranks import copy_into, is_sharded

TENSOR_CORE_STEP = 8  # A GPU's fast products want sizes that are multiples of this.


@dataclass
class Adapter:
    """The low-rank update of one matrix. a and b have bf16 values; the policy holds their float32 master weights."""

    target: Target
    a: nn.Parameter  # [rank, d_in]
    b: nn.Parameter  # [d_out, rank]
    lora: Lora
    # The base has the weight's shape and bf16 values. It never changes, and may lie on another device.
    base: Tensor | QuantisedWeight

    @property
    def halves(self) -> tuple[tuple[str, nn.Parameter], tuple[str, nn.Parameter]]:
        return (HALVES[0], self.a), (HALVES[1], self.b)

    def merged(self) -> Tensor:
        # `wide` dequantises.
        base = self.base.wide() if isinstance(self.base, QuantisedWeight) else self.base.to(self.a.device)
        return merge(base, (self.a, self.b), self.lora, self.target.transposed)

    @torch.no_grad()
    def update(self) -> None:
        """Merge the update into the layer's weight. With a quantised base, there is no such weight."""
        if isinstance(self.base, QuantisedWeight):
            return
        weight = self.target.weight
        if is_sharded(weight):
            copy_into(weight, self.merged())
        else:
            merge_into(weight, self.base.to(self.a.device), (self.a, self.b), self.lora, self.target.transposed)

    @torch.no_grad()
    def reset(self, source: torch.Generator) -> None:
        """Set B to 0 and A as torch initialises a linear layer."""
        initial = torch.empty(self.a.shape)
        nn.init.kaiming_uniform_(initial, a=5**0.5, generator=source)
        self.a.copy_(initial)
        self.b.zero_()


class AdaptedLayer(nn.Module):
    """A linear layer, or GPT-2's transposed one, whose `weight` is merged. `adapter` is not in the module's state."""

    weight: nn.Parameter
    bias: nn.Parameter | None
    adapter: Adapter

    def matrix(self, *, is_merged: bool) -> Tensor:
        """Return the weight [d_out, d_in]. Only a quantised one can be had unmerged."""
        if isinstance(self.adapter.base, QuantisedWeight):
            weight = self.adapter.merged() if is_merged else self.adapter.base.wide()
        else:
            weight = self.weight
        return weight.t() if self.adapter.target.transposed else weight

    def forward(self, input: Tensor) -> Tensor:
        return _Merged.apply(input, self, self.bias, self.adapter.a, self.adapter.b, self.adapter.lora.scale)


class _Merged(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, value: Tensor, layer: AdaptedLayer, bias: Tensor | None, a: Tensor, b: Tensor, scale: float):
        # a quantised layer's matrix is recomputed, since saving it would fill the memory
        ctx.save_for_backward(value, a, b)
        ctx.layer = layer
        ctx.scale = scale
        may_skip_merge = isinstance(layer.adapter.base, QuantisedWeight)
        ctx.is_merged = not (may_skip_merge and torch.is_autocast_enabled(value.device.type))
        matrix = layer.matrix(is_merged=ctx.is_merged)
        if ctx.is_merged:
            return nn.functional.linear(value, upcast_weight(matrix, value), bias)
        value = value.to(matrix.dtype)
        output = nn.functional.linear(value @ a.t() * scale, b, bias)
        # The sum is rounded once, since a small update would vanish beside a product that is rounded already.
        output.view(-1, len(b)).addmm_(value.flatten(0, -2), matrix.t())
        return output

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        value, a, b = ctx.saved_tensors
        grad_output = grad_outputs[0]
        rank = len(a)
        if padding := 0 if a.is_cpu else -rank % TENSOR_CORE_STEP:
            a, b = nn.functional.pad(a, (0, 0, 0, padding)), nn.functional.pad(b, (0, padding))
        rows = grad_output.flatten(0, -2)
        down = rows @ (ctx.scale * b).to(rows.dtype)  # s B^T g
        grad_value = None
        if ctx.needs_input_grad[0]:
            matrix = ctx.layer.matrix(is_merged=ctx.is_merged).to(rows.dtype)
            product = rows @ matrix if ctx.is_merged else (down @ a.to(rows.dtype)).addmm_(rows, matrix)
            grad_value = product.view_as(value).to(value.dtype)
        if not needs_weight_grad(ctx, 3):
            return grad_value, None, None, None, None, None
        inputs = value.to(rows.dtype).flatten(0, -2)
        up = inputs @ (ctx.scale * a).to(rows.dtype).t()  # s A a
        grad_a = (down.t() @ inputs)[:rank]
        grad_b = (rows.t() @ up)[:, :rank]
        return grad_value, None, None, grad_a.to(a.dtype), grad_b.to(b.dtype), None


def adapt(
    module: nn.Module, lora: Lora, bases: Mapping[str, Tensor], quantises: bool = False, device: str | None = None
) -> dict[str, Adapter]:
    """Freeze the module, add trainable adapters, and return them by their weight's name. Raises ConfigError.

    `bases` may have the module's weights in bf16. Those that it lacks are copied, since merging overwrites the module's
    own. `quantises`: store base weights in 4 bits where they were already rounded to nf4, so that nothing is lost.
    The adapters and the quantised weights are made on `device`, one at a time, since it may be too small for the module.
    """
    targets = find_targets(module, lora.targets)
    for parameter in module.parameters():
        parameter.requires_grad_(False)
    adapters = {}
    for name, target in targets.items():
        weight = target.weight.to(device)
        a = nn.Parameter(torch.zeros(lora.rank, target.num_inputs, device=weight.device))
        b = nn.Parameter(torch.zeros(target.num_outputs, lora.rank, device=weight.device))
        quantised = QuantisedWeight(weight.detach(), NF4) if quantises else None
        if quantised is not None and torch.equal(quantised.wide(), weight.detach().bfloat16()):
            base = quantised
            del target.layer.weight
            target.layer.quantised = base  # As a submodule, the base moves with the layer.
        else:
            base = bases[name] if name in bases else weight.detach().bfloat16().clone()
        adapters[name] = Adapter(target, a, b, lora, base)
        # This removes the override that `layers.narrow` installed for bf16 storage.
        vars(target.layer).pop("forward", None)
        target.layer.__class__ = AdaptedLayer
        # The adapter is no submodule, so it stays out of the module's state.
        vars(target.layer)["adapter"] = adapters[name]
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
