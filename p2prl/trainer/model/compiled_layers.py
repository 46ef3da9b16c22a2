"""Run transformers' decoder layers compiled, with one compilation for all layers and all lengths.

Attention stays outside the compiled code. It is the only part that depends on a layer's number and on the shape of the
prefix tree, and torch has a kernel for it. Only passes over packed tokens are compiled, so plain passes can check them.
"""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache, partial
from types import MethodType
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only
from torch.utils.checkpoint import checkpoint

from p2prl.models.architecture import text_layers
from p2prl.models.compiling import for_any_size
from p2prl.models.packed_attention import PackedAttention, run_packed


def decoder_layers(module: nn.Module) -> list[nn.Module]:
    """Return the layers to compile. A mixture of experts has none, since its sizes depend on the routing."""
    from transformers.modeling_layers import GradientCheckpointingLayer  # Only a trainer process has transformers.

    if any(name.endswith(".experts") for name, _ in module.named_modules()):
        return []
    return [layer for layer in text_layers(module) if isinstance(layer, GradientCheckpointingLayer)]


@contextmanager
def compiled(layers: list[nn.Module]) -> Iterator[None]:
    """Compile the layers from now on, unless the block raises."""
    for layer in layers:
        layer.forward = MethodType(_forward, layer)
    try:
        yield
    except BaseException:
        for layer in layers:
            del layer.forward
        raise


class _Opaque:
    """The compiler looks at the type of each argument, so every kind of attention gets this one."""

    def __init__(self, attention: PackedAttention) -> None:
        self._attention = attention

    def __call__(self, *arguments: Any) -> Tensor:
        return self._attention(*arguments)


@cache
def _compiled_forward(kind: type[nn.Module]) -> Callable[..., Any]:
    """Leave out transformers' checkpointing, within which nothing would be compiled."""
    return partial(for_any_size(inspect.unwrap(kind.forward)), run_packed=torch.compiler.disable(run_packed))


def _forward(layer: Any, *args: Any, **kwargs: Any) -> Any:
    if "packed_attention" not in kwargs:
        return type(layer).forward(layer, *args, **kwargs)
    kwargs["packed_attention"] = _Opaque(kwargs["packed_attention"])
    run = partial(_compiled_forward(type(layer)), layer, **kwargs)
    if args and not args[0].requires_grad:  # The first layer would otherwise need code of its own.
        args = (args[0].detach().requires_grad_(), *args[1:])
    if not torch.is_grad_enabled():  # So would a pass without gradients. It drops each layer's graph instead.
        with torch.enable_grad():
            return tree_map_only(Tensor, Tensor.detach, run(*args))
    if layer.gradient_checkpointing and layer.training:
        return checkpoint(run, *args, use_reentrant=False, preserve_rng_state=False)
    return run(*args)
