"""Loads policy versions (full weights or LoRA adapters) into an engine's torch module, which may be quantised.

A file is validated before the first tensor is copied. Adapters are merged with the base weights, not with the
current ones, so versions can be loaded in any order.
"""

import math
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2prl.engines import WIDE
from p2prl.errors import BadRecord
from p2prl.models.lora import compile_merge, find_targets, is_adapter_file, merge, merge_into, read_pairs
from p2prl.models.lora_rule import Lora
from p2prl.models.quantised import QuantisedWeight, quantise_layers
from p2prl.models.tensors import copy_weight, load_into, map_state
from p2prl.rollout.packed_weights import PackedWeight, pack_layers


class ModuleWeights:
    def __init__(
        self,
        module: Any,
        lora: Lora | None = None,
        base: Path | None = None,
        *,
        precision: str = "",
        device: str = "",
        keeps_base: bool = False,
    ) -> None:
        """`base`: the base model's weights file, needed with `lora`. Raises ConfigError if a LoRA target doesn't exist.

        `precision` and `device` default to the module's. `keeps_base`: copy the base model to the device, where it stays
        during sleep too, so that a version uploads only its adapters.
        """
        self.module = module
        self._lora = lora
        self._targets = find_targets(module, lora.targets) if lora else {}
        self._bases = map_state(base) if base is not None and lora is not None else {}
        self._quantised: dict[str, QuantisedWeight] = {}
        self._packed: dict[str, PackedWeight] = {}
        self.device = torch.device(device or next(module.parameters()).device)
        if keeps_base:
            self._bases = {name: tensor.to(self.device) for name, tensor in self._bases.items()}
        if lora is not None:
            compile_merge(lora, self.device)
        self.is_discarded = False
        if precision and precision not in WIDE:  # The wide precisions are float32 and bfloat16.
            self._quantised = quantise_layers(module, precision, self.device)
        weight = next(module.parameters())
        self.precision = precision or str(weight.dtype).removeprefix("torch.")
        shapes = [tensor.shape for tensor in (*module.parameters(), *self._quantised.values())]
        self.num_values = sum(map(math.prod, shapes))
        if precision == "float32":  # Converting on the device spares the RAM a copy of the model.
            module._apply(lambda tensor: tensor.to(self.device).float() if tensor.is_floating_point() else tensor)
        self.move(self.device)

    def pack(self, *, is_short: bool = False) -> bool:
        """Hold float32 matrices packed from now on, for short completions or others. Return whether any can be."""
        self._packed = pack_layers(self.module, is_short=is_short)
        return bool(self._packed)

    def unpack(self) -> None:
        while self._packed:
            self._packed.popitem()[1].unpack()

    @torch.inference_mode(False)  # Inference tensors made during `generate` couldn't be updated outside it.
    def move(self, device: torch.device) -> None:
        self.module.to(device)

    def discard(self) -> None:
        """Free the weights until the next `load`. They are not copied to RAM, which the trainer's state may fill."""
        if self.device.type != "cpu":
            self.is_discarded = True
            self._replace(lambda old: torch.empty((), dtype=old.dtype).expand(old.shape), torch.device("cpu"))

    @torch.inference_mode(False)
    def _replace(self, make: Callable[[Tensor], Tensor], device: torch.device) -> None:
        """Replace the weights by what `make` returns, and move the buffers, which a file may lack, to the device."""
        quantised = (buffer for matrix in self._quantised.values() for buffer in matrix.buffers())
        kept = set(map(id, self.module.buffers())) - set(map(id, quantised))

        def convert(tensor: Tensor) -> Tensor:
            is_there = tensor.device.type == device.type  # A tied weight comes twice.
            return tensor.to(device) if is_there or id(tensor) in kept else make(tensor)

        self.module._apply(convert)

    @torch.no_grad()
    def load(self, weights: Path, step: int) -> None:
        """Load a version. If the file doesn't match the model, keep any old weights and raise BadRecord or StoreError."""
        if self.is_discarded:
            self._replace(lambda old: torch.empty(old.shape, dtype=old.dtype, device=self.device), self.device)
        else:
            self.move(self.device)
        self._read(weights, step)
        self.is_discarded = False

    def _read(self, weights: Path, step: int) -> None:
        converted = self._quantised | self._packed
        if self._lora is None or step == 0:  # Version 0 is the base model's full weights, even with LoRA.
            if is_adapter_file(weights):
                raise BadRecord("it is adapters alone, but this recipe's versions are whole weights")
            load_into(self.module, weights, converted)
            return
        pairs = read_pairs(weights, self._targets, self._lora.rank)
        if self.is_discarded:
            for name, weight in (dict(self.module.named_parameters()) | converted).items():
                if name not in self._targets:
                    copy_weight(weight, self._bases[name])
        for name, target in self._targets.items():
            base = self._bases[name].to(self.device)
            if name in converted:
                converted[name].copy_(merge(base, pairs[name], self._lora, target.transposed))
            else:
                merge_into(target.weight, base, pairs[name], self._lora, target.transposed)
