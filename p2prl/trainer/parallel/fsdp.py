"""Shard a policy's weights and gradient among a learner's ranks with torch's FSDP2.

FSDP gathers a block's matrices when the block runs, and frees them afterwards. The embeddings and the LM head stay gathered
until all micro-batches are done, since `LmHead` uses them outside the module. Vectors and adapters are small, and replicated
on every rank.

A hook reduce-scatters each gradient as soon as it is computed. FSDP's own reduction would round it to the weights' bf16,
add in a different order than a single process, and miss what `score_norms` computes outside a backward pass.

With one rank nothing is sharded, and the gradient has the parameters' shapes. Otherwise its shards are flat.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.trainer.parallel.ranks import Ranks, copy_into, is_sharded


class Shards:
    def __init__(self, ranks: Ranks | None = None) -> None:
        self.ranks = ranks or Ranks()
        self._root: Any = None
        self._trained: Mapping[str, nn.Parameter] = {}
        self._in_use: dict[int, Tensor] = {}  # This maps a trained parameter's id to the unsharded parameter.
        self._totals: dict[int, Tensor] = {}  # This maps an unsharded parameter's id to this rank's gradient shard.

    def divide(self, module: nn.Module, compute_device: torch.device, storage_device: torch.device) -> None:
        """Shard the module's bf16 matrices, keeping this rank's rows on `storage_device`. Nothing large goes elsewhere."""
        from torch.distributed.device_mesh import init_device_mesh  # These imports take a second.
        from torch.distributed.fsdp import fully_shard

        matrices = _take_matrices(module)
        mesh = init_device_mesh(compute_device.type, (self.ranks.count,))
        small = {value for value in module.parameters() if not value.is_meta}
        for name, block in (*_blocks(module), ("", module)):
            fully_shard(block, mesh=mesh, reshard_after_forward=block is not module, ignored_params=small)
            block.register_forward_pre_hook(partial(self._before_pass, name))
        self._root = module
        self._root.set_reshard_after_backward(False, recurse=False)
        module._apply(
            lambda value: torch.empty_like(value, device=storage_device) if value.is_meta else value.to(storage_device)
        )
        for name in list(matrices):
            copy_into(module.get_parameter(name), matrices.pop(name))

    def train(self, trained: Mapping[str, nn.Parameter]) -> None:
        """Name the parameters that have a gradient, which is float32. Call it again when they have moved."""
        self._trained = trained
        for value in trained.values():
            value.grad_dtype = torch.float32
            if self.ranks.count > 1 and not is_sharded(value):
                self._hook_gradient(value, value)

    def in_use(self, parameter: Tensor) -> Tensor:
        """Return the unsharded counterpart of a parameter. It has values only while FSDP has it gathered."""
        return self._in_use.get(id(parameter), parameter)

    def collect(self, value: Tensor) -> None:
        """Reduce-scatter the gradient of an unsharded parameter into the ranks' shards."""
        if self.ranks.count > 1 and value.grad is not None:
            if id(value) not in self._totals:
                self._totals[id(value)] = value.grad.new_zeros(len(self.ranks.own(value.grad.contiguous())))
            self.ranks.add_shards(value.grad, self._totals[id(value)])
            value.grad = None

    def zero_gradient(self) -> None:
        self._totals = {}
        for value in self._trained.values():
            self.in_use(value).grad = None

    def take_gradient(self) -> list[Tensor]:
        """Return the gradient since `zero_gradient`, and keep none."""
        values = self._trained.values()
        is_alone = self.ranks.count == 1
        gradients = [
            parameter.grad if is_alone else self._totals.get(id(self.in_use(parameter))) for parameter in values
        ]
        self.zero_gradient()
        return [
            self.zeros(parameter) if total is None else total.float()
            for parameter, total in zip(values, gradients, strict=True)
        ]

    def zeros(self, parameter: Tensor) -> Tensor:
        """Return a gradient of 0."""
        like = parameter if self.ranks.count == 1 else self.ranks.own(parameter)
        return torch.zeros(like.shape, device=like.device)

    def release(self) -> None:
        """Free the gathered embeddings. Call it before any change of weights, which they would not reflect."""
        if self._root is not None:
            self._root.reshard()

    def _before_pass(self, prefix: str, block: nn.Module, _: object) -> None:
        for name, value in block.named_parameters(prefix):
            if name in self._trained and not is_sharded(value):
                self._hook_gradient(self._trained[name], value)

    def _hook_gradient(self, parameter: Tensor, in_use: Tensor) -> None:
        if id(parameter) not in self._in_use:
            self._in_use[id(parameter)] = in_use
            in_use.grad_dtype = torch.float32
            in_use.register_post_accumulate_grad_hook(self.collect)


def _blocks(module: nn.Module, prefix: str = "") -> Iterator[tuple[str, nn.Module]]:
    """Yield the members of the outermost lists of layers, with their names."""
    for name, child in module.named_children():
        inner: Iterable = [(prefix + name, child)]
        yield from inner if isinstance(module, nn.ModuleList) else _blocks(child, f"{prefix}{name}.")


def _take_matrices(module: nn.Module) -> dict[str, Tensor]:
    """Return the bf16 parameters, and leave the module their shapes. Tied ones stay tied."""
    matrices = {name: value for name, value in module.named_parameters() if value.dtype == torch.bfloat16}
    empty = {value: nn.Parameter(value.detach().to("meta"), value.requires_grad) for value in matrices.values()}
    for layer in module.modules():
        for name, value in list(layer.named_parameters(recurse=False)):
            setattr(layer, name, empty.get(value, value))
    return dict(matrices)
