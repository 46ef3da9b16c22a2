"""Matrices in fbgemm's packed float16, for an x86 CPU that generates in float32.

A decoding step of few rows mostly waits for its weights, and these have half the bytes. Products are still float32, and
float16 holds a bfloat16 weight exactly unless it is tiny or huge, so the engine's precision does not change.
"""

from collections import Counter
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.models.lora import is_conv1d

MIN_VALUES = 2**18  # a smaller matrix gains less than the call costs
MAX_TOTAL_VALUES = 4 * 10**9  # packing takes 10 ns a value, and must end within a load's time limit
_OPERATORS: Any = torch.ops.quantized


class PackedWeights:
    """Switches a module's large linear `layers`, if this machine can pack any, between plain and packed products."""

    def __init__(self, module: nn.Module) -> None:
        self._num_users = Counter(weight for _, weight in module.named_parameters(remove_duplicate=False))
        is_available = (
            "fbgemm" in torch.backends.quantized.supported_engines
            and hasattr(_OPERATORS, "linear_prepack_fp16")
            and sum(map(torch.numel, self._num_users)) <= MAX_TOTAL_VALUES
        )
        self.layers: list[Any] = list(filter(_is_packable, module.modules())) if is_available else []

    def pack(self) -> None:
        """Pack the current weights. The parameters stay for loading, in bfloat16 unless an embedding shares them."""
        for layer in self.layers:
            _unpack(layer)
            weight = layer.weight.detach()
            if max(map(abs, weight.aminmax())) <= torch.finfo(torch.float16).max:
                packed = _OPERATORS.linear_prepack_fp16(weight.t() if is_conv1d(layer) else weight, layer.bias)
                layer.forward = partial(_packed_product, packed)
                layer.weight.data = weight if self._num_users[layer.weight] > 1 else weight.bfloat16()

    def unpack(self) -> None:
        for layer in self.layers:
            _unpack(layer)


def _is_packable(layer: Any) -> bool:
    if type(layer) is not nn.Linear and not is_conv1d(layer):
        return False
    return layer.weight.is_cpu and layer.weight.dtype == torch.float32 and layer.weight.numel() >= MIN_VALUES


def _unpack(layer: Any) -> None:
    vars(layer).pop("forward", None)
    layer.weight.data = layer.weight.data.float()


def _packed_product(packed: Any, input: Tensor) -> Tensor:
    return _OPERATORS.linear_dynamic_fp16(input, packed)
