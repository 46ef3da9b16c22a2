"""Reads LoRA adapters from a version's weights file, and merges them into the base model's matrices.

The file has the tensors `<weight>.lora_a` and `<weight>.lora_b`.

A file must hold exactly the two factors of each adapted weight: finite, in bf16 and of the recipe's rank. A merged weight
is W + s B A, computed in float64 from bf16 inputs and rounded to bf16. float64 is exact or nearly so here, so trainer,
engine and export get identical bits on any device and thread count.

Early updates are far smaller than the distance between two bf16 numbers, so rounding to the nearest one loses most of them.
From revision 3 on, each weight instead gets a fixed random residual below that distance, and the sum is truncated.
That is stochastic rounding with the same draws every time: it is unbiased, and leaves W unchanged at B = 0.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.errors import BadRecord, ConfigError
from p2prl.models.architecture import text_layers
from p2prl.models.compiling import Fused, can_compile
from p2prl.models.lora_rule import Lora, all_linear, target_names
from p2prl.models.state import open_state, require_tensors
from p2prl.models.tensors import read_state
from p2prl.recipe.sections import ALL_LINEAR

HALVES = (".lora_a", ".lora_b")
_BLOCK = 2**22  # elements of a float64 temporary
_CPU_BLOCK = 2**16  # for each thread, so that the temporaries stay in its cache
_MAX_FUSED_RANK = 32  # The fused kernel spells out its sum.
_LOW_BITS = 0xFFFF  # of a float32, which a bf16 lacks

Pair = tuple[Tensor, Tensor]  # A [rank, d_in], B [d_out, rank]


@dataclass(frozen=True)
class Target:
    """A linear layer to adapt; `transposed`: its weight is [d_in, d_out]. `peft_name`: selects it and no untargeted layer."""

    layer: nn.Module
    transposed: bool
    peft_name: str

    @property
    def weight(self) -> nn.Parameter:
        return self.layer.get_parameter("weight")

    @property
    def num_inputs(self) -> int:
        layer: Any = self.layer  # whose weight may be quantised
        return layer.nx if self.transposed else layer.in_features

    @property
    def num_outputs(self) -> int:
        layer: Any = self.layer
        return layer.nf if self.transposed else layer.out_features


def find_targets(module: nn.Module, names: Sequence[str]) -> dict[str, Target]:
    """Return the linear layers that `names` means, by their weight's name. Raises ConfigError for a name without one.

    Of a multimodal model only the text part is adapted.
    """
    uses = Counter(id(parameter) for _, parameter in module.named_parameters(remove_duplicate=False))
    text_modules = text_layers(module)
    linear = {name: layer for name, layer in module.named_modules() if type(layer) is nn.Linear or is_conv1d(layer)}
    # Short names that would also select a layer that is not linear, or not in the text part.
    ambiguous_names = {
        _last(name) for name, layer in module.named_modules() if layer not in text_modules or name not in linear
    }
    linear = {name: layer for name, layer in linear.items() if layer in text_modules}
    output = getattr(module, "get_output_embeddings", lambda: None)()
    # `_last`: "q_proj" of "model.layers.0.self_attn.q_proj".
    inner = {_last(name) for name, layer in linear.items() if layer is not output}
    wanted = target_names(
        names, inner, all_linear(inner, {name: tensor.shape for name, tensor in module.named_parameters()})
    )
    if missing := wanted - set(map(_last, linear)):
        raise ConfigError(
            f"this model has no linear layer named {min(missing)!r}; correct learner.lora.targets. It has "
            f'{", ".join(sorted(inner))}, and ["{ALL_LINEAR}"] means all of them'
        )
    targets: dict[str, Target] = {}
    for name, layer in linear.items():
        if _last(name) not in wanted:
            continue
        target = Target(layer, is_conv1d(layer), name if _last(name) in ambiguous_names else _last(name))
        if uses[id(target.weight)] == 1:  # not tied to another layer
            targets[f"{name}.weight"] = target
        elif _last(name) in names:
            raise ConfigError(f"{name} shares its weight with another layer; take it out of learner.lora.targets")
    return targets


def _last(name: str) -> str:
    return name.rpartition(".")[2]


def is_conv1d(layer: nn.Module) -> bool:
    """Detect transformers' linear layer with a [d_in, d_out] weight."""
    if type(layer).__name__ != "Conv1D":
        return False
    from transformers.pytorch_utils import Conv1D  # only where a model of transformers is there

    return type(layer) is Conv1D


# -- the file -------------------------------------------------------------------------------------------------------


def is_adapter_file(path: Path) -> bool:
    with open_state(path) as (entries, _):
        return bool(entries) and all(entry.name.endswith(HALVES) for entry in entries)


def read_pairs(path: Path, targets: Mapping[str, Target], rank: int) -> dict[str, Pair]:
    """Return the adapters of a file, bf16 on the CPU, by their weight's name. Raises BadRecord unless they fit."""
    shapes: dict[str, tuple[int, int]] = {}
    for name, target in targets.items():
        shapes |= {name + HALVES[0]: (rank, target.num_inputs), name + HALVES[1]: (target.num_outputs, rank)}
    with open_state(path) as (entries, _):
        require_tensors(entries, shapes, "these adapters are of another recipe or model")
    tensors = read_state(path)
    for name, tensor in tensors.items():
        if not bool(torch.isfinite(tensor).all()):
            raise BadRecord(f"these adapters can't be used: {name!r} has values that are not finite")
    return {name: (tensors[name + HALVES[0]], tensors[name + HALVES[1]]) for name in targets}


# -- merging --------------------------------------------------------------------------------------------------------


@torch.no_grad()
def merge(base: Tensor, pair: Pair, lora: Lora, transposed: bool = False) -> Tensor:
    """Return the bf16 rounding of base + s B A; all three are rounded to bf16 first.

    It is on base's device, but for Apple's GPUs, which have no float64: there it is on the CPU.
    """
    result = torch.empty(base.shape, dtype=torch.bfloat16, device="cpu" if base.is_mps else base.device)
    _merge_blocks(result, base, pair, lora, transposed)
    return result


@torch.no_grad()
def merge_into(weight: Tensor, base: Tensor, pair: Pair, lora: Lora, transposed: bool = False) -> None:
    """Overwrite `weight` with the result of `merge`. That is done in place, which spares two copies."""
    if not weight.is_mps and weight.dtype in (torch.bfloat16, torch.float32):
        _merge_blocks(weight.detach(), base, pair, lora, transposed)
    else:
        weight.copy_(merge(base, pair, lora, transposed))


def compile_merge(lora: Lora, device: torch.device) -> None:
    """Have an engine compile the merge at its start, and not at its first update, for which all completions wait."""
    if can_compile(device):
        base = torch.zeros(3072, 2048, dtype=torch.bfloat16)
        a, b = base.new_zeros(lora.rank, 2048), base.new_zeros(3072, lora.rank)
        merge(base.to(device), (a, b), lora)


def _merge_blocks(result: Tensor, base: Tensor, pair: Pair, lora: Lora, transposed: bool) -> None:
    """Write into `result`, which is bf16 or float32. All blocks share their temporaries."""
    base = base.detach().to(result.device, torch.bfloat16)
    a, b = (factor.detach().to(result.device, torch.bfloat16) for factor in pair)
    left, right = (a.t(), b.t()) if transposed else (b, a)
    if lora.random_residuals and len(a) <= _MAX_FUSED_RANK and can_compile(result.device):
        constants = _device_constants(result.shape, result.device, lora.scale)
        _merge_fused(result, base, left.contiguous(), right.contiguous(), *constants)
        return
    left, right = left.double(), right.double()
    block = min(_BLOCK, _CPU_BLOCK * torch.get_num_threads()) if result.is_cpu else _BLOCK
    height = max(1, block // max(1, result.shape[1]))
    right = right.contiguous()
    if not lora.random_residuals:
        for part, weights, rows in zip(result.split(height), base.split(height), left.split(height), strict=True):
            part.copy_((rows @ right).mul_(lora.scale).add_(weights.double()).float().bfloat16())
        return
    row_keys, column_keys = _residual_keys(result.shape, result.device)
    # Operations with Python's ints are slower.
    low_bits, high_bits, shift = torch.tensor([_LOW_BITS, ~_LOW_BITS, 16], dtype=torch.int32)
    exact = right.new_empty(result[:height].shape)
    rounded = torch.empty_like(exact, dtype=torch.float32)
    bits = rounded.view(torch.int32)
    residuals = exact.view(torch.int32).view(2, *exact.shape)[0]
    words = result.view(torch.int16 if result.dtype == torch.bfloat16 else torch.int32)
    for part, weights, rows, keys in zip(*(each.split(height) for each in (words, base, left, row_keys)), strict=True):
        if part.shape != exact.shape:
            exact, rounded, bits, residuals = (each[: len(part)] for each in (exact, rounded, bits, residuals))
        rounded.copy_(exact.copy_(weights).addmm_(rows, right, alpha=lora.scale))
        bits.add_(torch.mul(keys, column_keys, out=residuals).bitwise_and_(low_bits))
        if part.dtype == torch.int16:
            part.copy_(bits.bitwise_right_shift_(shift))
        else:
            torch.bitwise_and(bits, high_bits, out=part)


@Fused
def _merge_fused(
    result: Tensor, base: Tensor, left: Tensor, right: Tensor, scale: Tensor, row_keys: Tensor, column_keys: Tensor
) -> None:
    """The same sum and truncation as one expression, so that a GPU reads and writes each weight once."""
    products = (left[:, rank, None].double() * right[rank].double() for rank in range(len(right)))
    bits = (base.double() + scale * sum(products)).float().view(torch.int32)
    result.copy_(((bits + (row_keys * column_keys & _LOW_BITS)) & ~_LOW_BITS).view(torch.float32))


@lru_cache(maxsize=32)
@torch.inference_mode(False)
def _device_constants(shape: torch.Size, device: torch.device, scale: float) -> tuple[Tensor, ...]:
    keys = (each.clone() for each in _residual_keys(shape, device))
    return torch.tensor([scale], dtype=torch.float64, device=device), *keys


def _residual_keys(shape: torch.Size, device: torch.device) -> tuple[Tensor, Tensor]:
    """Return an odd hash of each row [rows, 1] and column [columns]. The low bits of their product are a weight's residual.

    No integer overflows, so all devices agree. Stored versions depend on these values, which must never change.
    """
    hashes = torch.arange(1, sum(shape) + 1, device=device)
    for _ in range(3):
        hashes = (hashes * 0x45D9F3B) & 0xFFFFFFFF
        hashes ^= hashes >> 16
    rows, columns = ((hashes & _LOW_BITS) | 1).int().split(list(shape))
    return rows[:, None], columns & (_LOW_BITS >> 1)
