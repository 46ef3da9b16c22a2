"""Products of bfloat16 matrices with a float32 result, for the output layer of the engine and of the trainer."""

import torch
from torch import Tensor

TILE = 2**24  # So many values of a larger matrix are converted at once.


@torch.compiler.assume_constant_result
def has_tensor_cores(device_type: str) -> bool:
    """Whether the device has such products. torch refuses them before NVIDIA's compute capability 8.0."""
    return device_type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)


def float32_product(left: Tensor, right: Tensor) -> Tensor:
    """Multiply two float32 matrices, or two bfloat16 ones on a device that `has_tensor_cores`."""
    return left @ right if left.dtype == torch.float32 else torch.mm(left, right, out_dtype=torch.float32)


def row_tiles(matrix: Tensor) -> tuple[Tensor, ...]:
    return matrix.split(max(1, TILE // matrix.shape[1]))


def tiled_linear(value: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor:
    """Apply a linear layer in `value`'s dtype, without converting all of its weight at once."""
    output = torch.cat([torch.nn.functional.linear(value, tile.to(value.dtype)) for tile in row_tiles(weight)], -1)
    return output if bias is None else output + bias
