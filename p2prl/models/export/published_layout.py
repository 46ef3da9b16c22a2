"""Rearrange a version's tensors as its family's checkpoints are published, so that an export loads where its base does.

A version names tensors as transformers' modules do. Checkpoints may differ: they store each expert by itself, use older
names, or hold an image tower that the causal language model leaves out. transformers knows these conversions, and here
they are reversed one layer at a time. A skeleton is a model on the meta device, and a `Payload` is a lazily read tensor.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2prl.models.architecture import renamed, stored_buffers, text_layers, text_prefixes
from p2prl.models.state import Payload
from p2prl.models.tensors import DTYPES, exact_payload, map_state, tensor_of
from p2prl.models.transformers_internals import Internal

_LAYER = re.compile(r".*?\.\d+\.")  # conversions join tensors only within a layer


def in_published_layout(skeleton: Any, payloads: Sequence[Payload]) -> list[Payload]:
    """Return the tensors under the names, and in the shapes, that `save_pretrained` gives them."""
    layers: dict[str, list[Payload]] = defaultdict(list)
    for payload in payloads:
        match = _LAYER.match(payload.name)
        layers[match[0] if match else payload.name].append(payload)

    @lru_cache(maxsize=1)
    def converted(layer: str) -> dict[str, Tensor]:
        return _reverted(skeleton, {payload.name: tensor_of(payload) for payload in layers[layer]})

    def read(layer: str, name: str) -> memoryview:
        return exact_payload(name, converted(layer)[name]).read()

    result = []
    for layer, members in layers.items():
        # A dry run on the meta device gives the new names and shapes without reading weights.
        empty = {
            member.name: torch.empty(member.shape, dtype=DTYPES[member.dtype], device="meta") for member in members
        }
        for name, tensor in _reverted(skeleton, empty).items():
            result.append(
                Payload(name, tuple(tensor.shape), partial(read, layer, name), exact_payload(name, tensor).dtype)
            )
    return result


def with_towers(
    text: Any, multimodal: Any, payloads: Sequence[Payload], origin: Mapping[str, Path]
) -> tuple[Any, list[Payload]] | None:
    """Put a text model back into the multimodal checkpoint that it came from, whose files are `origin`.

    Returns that model's skeleton and all tensors as published; None if the checkpoint lacks a tensor of its towers.
    """
    prefixes = text_prefixes(text, multimodal)
    moved = [
        Payload(renamed(tensor.name, prefixes) or tensor.name, tensor.shape, tensor.read, tensor.dtype)
        for tensor in payloads
    ]
    text_modules = text_layers(multimodal)
    tensors = dict(multimodal.named_parameters()) | stored_buffers(multimodal)
    towers = {
        name: tensor
        for name, tensor in tensors.items()
        if multimodal.get_submodule(name.rpartition(".")[0]) not in text_modules
    }
    stored = _mapped(path for name, path in origin.items() if name.endswith(".safetensors"))
    tower_names = _reverted(multimodal, towers).keys()
    if {tensor.name for tensor in moved} != tensors.keys() - towers.keys() or not tower_names <= stored.keys():
        return None
    return multimodal, [
        *in_published_layout(multimodal, moved),
        *(exact_payload(name, stored[name]) for name in tower_names),
    ]


def _reverted(skeleton: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    revert = Internal.REVERT_CONVERSION.find()
    return revert(skeleton, tensors) if revert else tensors


def _mapped(paths: Iterable[Path]) -> dict[str, Tensor]:
    return {name: tensor for path in paths for name, tensor in map_state(path).items()}
