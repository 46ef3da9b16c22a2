"""Linear layers whose weights are stored in int8 or 4 bits, and upcast to bf16 for each matrix product.

int8 has one scale per 32 values, and nf4 (from bitsandbytes) one per 64. Quantisation is idempotent. Embeddings and the
output layer are not quantised. Reading a layer's `weight` returns the upcast matrix.
"""

from typing import Any

import torch
from torch import Tensor, nn

from p2prl.errors import ConfigError
from p2prl.models.lora import is_conv1d
from p2prl.runtime.program import install_command

INT8_BLOCK = 32
NF4_BLOCK = 64
INT8 = "int8"
NF4 = "nf4"
NF4_VALUES = (  # bitsandbytes' code book; weights round to the nearest value
    -1.0, -0.6961928009986877, -0.5250730514526367, -0.39491748809814453, -0.28444138169288635, -0.18477343022823334,
    -0.09105003625154495, 0.0, 0.07958029955625534, 0.16093020141124725, 0.24611230194568634, 0.33791524171829224,
    0.44070982933044434, 0.5626170039176941, 0.7229568362236023, 1.0,
)  # fmt: skip
_SLICE = 2**16  # blocks that are rounded at once


class QuantisedWeight(nn.Module):
    """A matrix in int8 or nf4. Its buffers move with the module."""

    codes: Tensor
    scales: Tensor

    def __init__(self, weight: Tensor, precision: str) -> None:
        super().__init__()
        self.shape = weight.shape
        self._precision = precision
        for name, value in zip(("codes", "scales"), _quantise(weight, precision), strict=True):
            self.register_buffer(name, value, persistent=False)  # not saved with the weights

    def copy_(self, weight: Tensor) -> None:
        """Quantise another matrix of the same shape, on the device of this one."""
        self.codes, self.scales = _quantise(weight.to(self.codes.device), self._precision)

    def wide(self) -> Tensor:
        """Return the matrix in bf16."""
        if self._precision == INT8:
            return (self.codes * self.scales).view(self.shape)
        from bitsandbytes.functional import QuantState, dequantize_4bit  # pyright: ignore[reportMissingImports]

        state = QuantState(
            absmax=self.scales, shape=self.shape, blocksize=NF4_BLOCK, quant_type=NF4, dtype=torch.bfloat16
        )
        return dequantize_4bit(self.codes, state)


@torch.no_grad()
def _quantise(weight: Tensor, precision: str) -> tuple[Tensor, Tensor]:
    if precision == NF4:
        try:
            from bitsandbytes.functional import quantize_4bit  # pyright: ignore[reportMissingImports]
        except ImportError:
            raise ConfigError(f"nf4 needs bitsandbytes; install it: {install_command('4bit')}") from None
        codes, state = quantize_4bit(weight.bfloat16(), blocksize=NF4_BLOCK, quant_type=NF4)
        return codes, state.absmax
    blocks = weight.float().reshape(-1, INT8_BLOCK)
    scales = (blocks.abs().amax(1, keepdim=True) / 127).clamp(min=1e-30).bfloat16()
    return (blocks / scales).round().clamp(-127, 127).to(torch.int8), scales


class _Quantised:
    """Mixed into a layer's class: `weight` is upcast at each use."""

    quantised: QuantisedWeight

    @property
    def weight(self) -> Tensor:
        return self.quantised.wide()


def quantise_layers(
    module: nn.Module, precision: str, device: torch.device | None = None
) -> dict[str, QuantisedWeight]:
    """Quantise the matrices of linear layers, but for the output layer, and return them by their weight's name.

    They go to the `device` one at a time, so that neither it nor the RAM holds a second copy of the model.
    """
    weights = {}
    for name, layer in quantisable_layers(module):
        quantised = QuantisedWeight(layer.weight.detach().to(device), precision)
        del layer.weight
        layer.__class__ = type(f"Quantised{type(layer).__name__}", (_Quantised, type(layer)), {})
        layer.quantised = weights[f"{name}.weight"] = quantised
    return weights


@torch.no_grad()
def round_matrices(module: nn.Module) -> None:
    """Round what `quantise_layers` quantises to the values of nf4, so that quantising it is lossless.

    Needs no bitsandbytes.
    """
    values = torch.tensor(NF4_VALUES)
    midpoints = (values[1:] + values[:-1]) / 2
    for _, layer in quantisable_layers(module):
        for part in layer.weight.detach().view(-1, NF4_BLOCK).split(_SLICE):
            scale = part.float().abs().amax(1, keepdim=True).clamp(min=1e-30)
            part.copy_(values[torch.bucketize(part.float() / scale, midpoints)] * scale)


def quantisable_layers(module: nn.Module) -> list[tuple[str, Any]]:
    output: Any = module.get_output_embeddings()  # pyright: ignore[reportCallIssue]
    layers: list[tuple[str, Any]] = list(module.named_modules())
    return [
        (name, layer)
        for name, layer in layers
        if (type(layer) is nn.Linear or is_conv1d(layer))
        and layer is not output
        and layer.weight.numel() % NF4_BLOCK == 0
    ]
