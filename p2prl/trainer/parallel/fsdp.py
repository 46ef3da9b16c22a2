"""A policy's weights and gradient, divided among the processes of a learner by torch's FSDP2.

FSDP gathers a block's matrices for its turn in a pass and frees them after it. Embeddings and output layer stay whole until
the passes end, since `head` uses them outside of the module. Vectors and adapters are small, and whole on each process.

A gradient goes to its owners as soon as a pass has made it. FSDP's own reduction would round it to the weights' bf16, add it
in another order than one process does, and miss what `score_norms` computes outside of a backward pass.

Invariant: with one process nothing is divided, and the gradient has the parameters' shapes; else its shards are flat.
"""

from collections.abc import Iterable, Iterator, Mapping
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.trainer.parallel.ranks import Ranks, is_sharded, put


class Shards:
    def __init__(self, ranks: Ranks | None = None) -> None:
        self.ranks = ranks or Ranks()
        self._root: Any = None
        self._trained: Mapping[str, nn.Parameter] = {}
        self._in_use: dict[int, Tensor] = {}  # by the id of a trained parameter: what passes run on
        self._totals: dict[int, Tensor] = {}  # by the id of that

    def divide(self, module: nn.Module, work: torch.device, home: torch.device) -> None:
        """Leave this process its rows of the module's bf16 matrices, on `home`. Nothing large touches another device."""
        from torch.distributed.device_mesh import init_device_mesh  # these take a second to import
        from torch.distributed.fsdp import fully_shard

        wholes = _take_matrices(module)
        mesh = init_device_mesh(work.type, (self.ranks.count,))
        small = {value for value in module.parameters() if not value.is_meta}
        for name, block in (*_blocks(module), ("", module)):
            fully_shard(block, mesh=mesh, reshard_after_forward=block is not module, ignored_params=small)
            block.register_forward_pre_hook(partial(self._before_pass, name))
        self._root = module
        self._root.set_reshard_after_backward(False, recurse=False)
        module._apply(lambda value: torch.empty_like(value, device=home) if value.is_meta else value.to(home))
        for name in list(wholes):
            put(module.get_parameter(name), wholes.pop(name))

    def train(self, trained: Mapping[str, nn.Parameter]) -> None:
        """Name the parameters that have a gradient, which is float32. Call it again when they have moved."""
        self._trained = trained
        for value in trained.values():
            value.grad_dtype = torch.float32
            if self.ranks.count > 1 and not is_sharded(value):
                self._watch(value, value)

    def in_use(self, parameter: Tensor) -> Tensor:
        """Return the whole parameter that stands for a sharded one in passes. Between its turns it has no values."""
        return self._in_use.get(id(parameter), parameter)

    def collect(self, value: Tensor) -> None:
        """Send the gradient of a parameter that is `in_use` to its owners."""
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
        found = [each.grad if is_alone else self._totals.get(id(self.in_use(each))) for each in values]
        self.zero_gradient()
        return [self.zeros(each) if total is None else total.float() for each, total in zip(values, found, strict=True)]

    def zeros(self, parameter: Tensor) -> Tensor:
        """Return a gradient of 0."""
        like = parameter if self.ranks.count == 1 else self.ranks.own(parameter)
        return torch.zeros(like.shape, device=like.device)

    def release(self) -> None:
        """Free the whole embeddings. That must come before any change of weights, which they would not follow."""
        if self._root is not None:
            self._root.reshard()

    def _before_pass(self, prefix: str, block: nn.Module, _: object) -> None:
        for name, value in block.named_parameters(prefix):
            if name in self._trained and not is_sharded(value):
                self._watch(self._trained[name], value)

    def _watch(self, parameter: Tensor, in_use: Tensor) -> None:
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
    wholes = {name: value for name, value in module.named_parameters() if value.dtype == torch.bfloat16}
    empty = {value: nn.Parameter(value.detach().to("meta"), value.requires_grad) for value in wholes.values()}
    for layer in module.modules():
        for name, value in list(layer.named_parameters(recurse=False)):
            setattr(layer, name, empty.get(value, value))
    return dict(wholes)
