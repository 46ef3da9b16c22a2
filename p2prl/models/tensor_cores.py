"""Products of bfloat16 matrices with a float32 result, for the output layer of the engine and of the trainer."""

import torch
from torch import Tensor


@torch.compiler.assume_constant_result
def has_tensor_cores(device_type: str) -> bool:
    """Whether the device has such products. torch refuses them before NVIDIA's compute capability 8.0."""
    return device_type == "cuda" and torch.cuda.is_bf16_supported(including_emulation=False)


def float32_product(left: Tensor, right: Tensor) -> Tensor:
    """Multiply two float32 matrices, or two bfloat16 ones on a device that `has_tensor_cores`."""
    return left @ right if left.dtype == torch.float32 else torch.mm(left, right, out_dtype=torch.float32)
