"""Keeps the frozen weights of a LoRA policy where they are needed: on the GPU for a turn, or for good where they fit.

They only ever travel to the GPU. To free it, the module goes back to the tensors that it had in RAM, which mostly map the
base model's file. Merged matrices are made on the GPU in each turn, and discarded after it, like activations.
"""

from collections.abc import Callable, Mapping

import torch
from torch import Tensor, nn

from p2prl.models.quantised import QuantisedWeight
from p2prl.trainer.model.adapters import Adapter


class FrozenWeights:
    def __init__(
        self, module: nn.Module, adapters: Mapping[str, Adapter], device: torch.device, *, takes_turns: bool
    ) -> None:
        """If it `takes_turns` with an engine, the module must lie in RAM, and otherwise on the `device`."""
        self._module = module
        self._adapters = adapters
        self._device = device
        self._takes_turns = takes_turns
        self._bases = {name: each.base for name, each in adapters.items() if isinstance(each.base, Tensor)}
        self._in_ram = {name: tensor.detach() for name, tensor in self._tensors().items()} if takes_turns else {}

    def upload(self) -> None:
        """Put the module on the device. Its adapted matrices have no values until they are merged."""

        def on_device(name: str, tensor: Tensor) -> Tensor:
            if name in self._bases and tensor.device.type != self._device.type:
                return torch.empty_like(tensor, device=self._device)
            return tensor.to(self._device)

        self._replace(on_device)

    def release(self) -> None:
        """End a turn."""
        self._replace(lambda name, tensor: self._in_ram[name] if name in self._in_ram else tensor.cpu())

    @property
    def absent_base_bytes(self) -> int:
        """The size of the base matrices that each merge has to upload."""
        bases = (self._adapters[name].base for name in self._bases)
        return sum(base.nbytes for base in bases if isinstance(base, Tensor) and base.device.type != self._device.type)

    def place_bases(self, *, on_device: bool) -> None:
        for name, base in self._bases.items():
            adapter = self._adapters[name]
            adapter.base = adapter.base.to(self._device) if on_device else base

    def _tensors(self) -> dict[str, Tensor]:
        """Return the tensors that never change. Other buffers are small, and the model may update them."""
        tensors: dict[str, Tensor] = dict(self._module.named_parameters())
        for name, layer in self._module.named_modules():
            if isinstance(layer, QuantisedWeight):
                tensors.update(layer.named_buffers(name))
        return tensors

    def _replace(self, convert: Callable[[str, Tensor], Tensor]) -> None:
        if self._takes_turns:
            names = {id(tensor): name for name, tensor in self._tensors().items()}
            self._module._apply(lambda tensor: convert(names.get(id(tensor), ""), tensor))
