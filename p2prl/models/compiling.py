"""Compile small functions of tensors for a GPU, where each operation would otherwise be a kernel and a pass over memory."""

import sys
from collections.abc import Callable
from functools import cache
from importlib.util import find_spec
from typing import Any

import torch
from torch import Tensor

from p2prl.runtime.installer import has_compiler


@cache
def can_compile(device: torch.device) -> bool:
    """Whether compiling is possible and pays. On a CPU, matrix products take most of the time."""
    # Triton builds its launchers with the C compiler.
    return device.type == "cuda" and find_spec("triton") is not None and has_compiler()


def for_any_size[**P, T](function: Callable[P, T]) -> Callable[P, T]:
    """Return the function compiled with symbolic sizes, so that no later length compiles it again."""
    import torch.fx.experimental._config as sizes

    sizes.use_duck_shape = False  # Sizes that happen to be equal in the first call need not be so later.
    torch._dynamo.config.specialize_float = True  # A symbolic constant would be read from the host in every call.
    return torch.compile(function, dynamic=True)


class Fused[T]:
    """A function that runs compiled on a device that `can_compile`, and as it is elsewhere or if the compiler fails."""

    def __init__(self, function: Callable[..., T]) -> None:
        self._function = function
        self._compiled: Callable[..., T] | None = None

    def __call__(self, first: Tensor, *others: Any) -> T:
        if not can_compile(first.device):
            return self._function(first, *others)
        from torch._dynamo.exc import TorchDynamoException  # This import takes seconds.

        self._compiled = self._compiled or for_any_size(self._function)
        try:
            return self._compiled(first, *others)
        except TorchDynamoException as error:
            print(f"{self._function.__name__} runs uncompiled: {str(error)[:400]}", file=sys.stderr)
            self._compiled = self._function
            return self._function(first, *others)
