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

Function = Callable[..., Any]


@cache
def choose_kernels_by_tensor() -> None:
    """Wrap the decorator by which models name their kernels. Call this before a model's code is imported."""
    from transformers import integrations
    from transformers.integrations import hub_kernels

    with_kernel = hub_kernels.use_kernel_func_from_hub_with_fallback

    def with_choice(name: str, *args: Any, **kwargs: Any) -> Function:
        def decorate(plain: Function) -> Any:
            chosen: Any = _either(with_kernel(name, *args, **kwargs)(plain), plain)
            return hub_kernels.use_kernel_forward_from_hub(name)(chosen)

        return decorate

    for module in (integrations, hub_kernels):
        setattr(module, with_kernel.__name__, with_choice)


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
