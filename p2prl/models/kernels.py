"""Use optional GPU kernels, such as flash-linear-attention's for Qwen3.5, only on tensors that they are made for.

transformers calls an installed kernel whatever the device. But probes run on the CPU, and in float32.
"""

import inspect
from collections.abc import Callable
from functools import cache, wraps
from typing import Any

import torch
from torch import Tensor

from p2prl.models.tensor_cores import has_tensor_cores
from p2prl.models.transformers_internals import Internal

Function = Callable[..., Any]


@cache
def choose_kernels_by_tensor() -> None:
    """Wrap the decorator by which models name their kernels. Call this before a model's code is imported."""
    from transformers import integrations

    with_kernel = Internal.KERNEL_DECORATOR.find()
    if with_kernel is None:
        return

    def with_choice(name: str, *args: Any, **kwargs: Any) -> Function:
        def decorate(plain: Function) -> Any:
            chosen: Any = _either(with_kernel(name, *args, **kwargs)(plain), plain)
            return integrations.use_kernel_forward_from_hub(name)(chosen)  # pyright: ignore[reportPrivateImportUsage]

        return decorate

    Internal.KERNEL_DECORATOR.replace(with_choice)
    setattr(integrations, Internal.KERNEL_DECORATOR.attribute, with_choice)  # Models import it from there.


def _either(kernel: Function, plain: Function) -> Function:
    keywords = inspect.signature(plain).parameters

    @wraps(plain)
    def run(*args: Any, **kwargs: Any) -> Any:
        first = next(each for each in (*args, *kwargs.values()) if isinstance(each, Tensor))
        if _suits_kernels(first):
            return kernel(*args, **kwargs)
        return plain(*args, **{key: value for key, value in kwargs.items() if key in keywords})

    return run


def _suits_kernels(tensor: Tensor) -> bool:
    return tensor.dtype == torch.bfloat16 and has_tensor_cores(tensor.device.type)
