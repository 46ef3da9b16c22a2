"""Packed matrices, for an x86 CPU that generates in float32.

A decoding step of few rows mostly waits for its weights, and fbgemm's float16 has half the bytes. Products are still
float32, and float16 holds a bfloat16 weight exactly unless it is tiny or huge, so the engine's precision does not change.

But packing a version that way takes as long as it saves in about a hundred such steps. So short completions use oneDNN's
float32 layout, which packs several times as fast, and multiplies many rows just as well.

A CPU's step is not compiled, since torch cannot compile these multiplications and they take most of the time.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from p2prl.models.lora import is_conv1d

MIN_VALUES = 2**18  # A smaller matrix gains less than the call costs.
MAX_TOTAL_VALUES = 4 * 10**9  # Packing takes 10 ns a value, and must end within a load's time limit.
# Values that are packed at once. The allocator reuses such blocks, while larger ones cost page faults at each load.
BLOCK_VALUES = 2**22
TRANSPOSED_ROWS = 8  # This many rows are transposed at once, so that they stay in the cache.
MIN_PACKED_TOKENS = 3  # Shorter completions have too few decoding steps to pay for any packing.
SHORT_TOKENS = 64  # Completions of up to this length count as short.
_OPERATORS: Any = torch.ops.quantized
_ONEDNN: Any = torch.ops.mkldnn


class Layout(NamedTuple):
    pack: Callable[[Tensor], Any]
    multiply: Callable[[Tensor, Any], Tensor]
    unpack: Callable[[Any], Tensor]


FLOAT16 = Layout(  # Each operator is looked up at its use, since some builds of torch lack it.
    pack=lambda weight: _OPERATORS.linear_prepack_fp16(weight),
    multiply=lambda input, block: _OPERATORS.linear_dynamic_fp16(input, block),
    unpack=lambda block: _OPERATORS.linear_unpack_fp16(block)[0],
)
FLOAT32 = Layout(
    pack=lambda weight: _ONEDNN._reorder_linear_weight(weight, 32),  # The number of rows is only a hint.
    multiply=lambda input, block: _ONEDNN._linear_pointwise(input, block, None, "none", [], ""),
    unpack=Tensor.to_dense,
)


class PackedWeight:
    """The matrix of one linear layer. Unless an embedding shares the layer's parameter, that keeps only its shape."""

    def __init__(self, layer: Any, is_shared: bool, layout: Layout) -> None:
        self._layout = layout
        self.shape = layer.weight.shape
        self._layer = layer
        self._is_shared = is_shared
        self._packed: list[Any] = []  # Each block computes some of the layer's outputs.
        self.copy_(layer.weight.detach())

    def copy_(self, weight: Tensor) -> None:
        """Take another matrix. One that float16 can't hold stays plain."""
        layer = self._layer
        weight = layer.weight.data.copy_(weight) if self._is_shared else weight.float()
        self._set_plain(weight)
        if max(map(abs, weight.aminmax())) <= torch.finfo(torch.float16).max:
            if is_conv1d(layer):
                weight = torch.cat([rows.t() for rows in weight.split(TRANSPOSED_ROWS)], dim=1)
            self._packed = [*map(self._layout.pack, weight.split(_block_height(weight.shape[1])))]
            layer.forward = self._forward
            if not self._is_shared:  # The NaNs make a model fail the probe if it reads the parameter directly.
                layer.weight.data = torch.tensor(torch.nan).expand(self.shape)

    def unpack(self) -> None:
        weight = self._layer.weight.detach()
        if self._packed and not self._is_shared:
            weight = torch.cat([self._layout.unpack(block) for block in self._packed]).float()
            weight = weight.t() if is_conv1d(self._layer) else weight
        self._set_plain(weight.contiguous())

    def _set_plain(self, weight: Tensor) -> None:
        self._packed = []
        vars(self._layer).pop("forward", None)
        self._layer.weight.data = weight

    def _forward(self, input: Tensor) -> Tensor:
        outputs = [self._layout.multiply(input, block) for block in self._packed]
        output = outputs[0] if len(outputs) == 1 else torch.cat(outputs, dim=-1)
        return output if self._layer.bias is None else output.add_(self._layer.bias)


def pack_layers(module: nn.Module, *, is_short: bool = False) -> dict[str, PackedWeight]:
    """Pack the large matrices of linear layers, and return them by their weight's name; none where this machine can't."""
    names = {weight: name for name, weight in module.named_parameters()}
    is_available = "fbgemm" in torch.backends.quantized.supported_engines and hasattr(_OPERATORS, "linear_prepack_fp16")
    if not is_available or sum(map(torch.numel, names)) > MAX_TOTAL_VALUES:
        return {}
    num_users = Counter(weight for _, weight in module.named_parameters(remove_duplicate=False))
    layers: dict[Any, Any] = {layer.weight: layer for layer in module.modules() if _is_packable(layer)}
    layout = FLOAT32 if is_short and hasattr(_ONEDNN, "_reorder_linear_weight") else FLOAT16
    return {names[weight]: PackedWeight(layer, num_users[weight] > 1, layout) for weight, layer in layers.items()}


def _block_height(num_inputs: int) -> int:
    """Return the number of outputs in one block, which is a multiple of 64."""
    return 64 * max(1, BLOCK_VALUES // num_inputs // 64)


def _is_packable(layer: Any) -> bool:
    if type(layer) is not nn.Linear and not is_conv1d(layer):
        return False
    return layer.weight.is_cpu and layer.weight.dtype == torch.float32 and layer.weight.numel() >= MIN_VALUES
