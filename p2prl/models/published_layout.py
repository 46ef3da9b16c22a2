"""Rearrange a version's tensors as its family's checkpoints are published, so that an export loads where its base does.

A version names tensors as transformers' modules do. Checkpoints may differ: they store each expert by itself, use older
names, or hold an image tower that the causal language model leaves out. transformers knows these conversions, and here
they are reversed one layer at a time.
"""

import re
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from p2prl.models.architecture import is_multimodal, read_config, renamed, stored_buffers, text_layers, text_prefixes
from p2prl.models.state import Payload
from p2prl.models.tensors import DTYPES, exact_payload, map_state, tensor_of

_LAYER = re.compile(r".*?\.\d+\.")  # conversions join tensors only within a layer


def published(skeleton: Any, payloads: Sequence[Payload]) -> list[Payload]:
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

    found = []
    for layer, members in layers.items():
        empty = {each.name: torch.empty(each.shape, dtype=DTYPES[each.dtype], device="meta") for each in members}
        for name, tensor in _reverted(skeleton, empty).items():
            found.append(
                Payload(name, tuple(tensor.shape), partial(read, layer, name), exact_payload(name, tensor).dtype)
            )
    return found


def with_towers(text: Any, payloads: Sequence[Payload], origin: Mapping[str, Path]) -> tuple[Any, list[Payload]] | None:
    """Put a text model back into the multimodal checkpoint that it came from, whose files are `origin`.

    Returns that model's skeleton and all tensors as published; None if the checkpoint lacks a tensor of its towers.
    """
    from transformers import AutoModelForImageTextToText

    with torch.device("meta"):
        whole = AutoModelForImageTextToText.from_config(read_config(origin["config.json"].parent, "the base model"))
    prefixes = text_prefixes(text, whole)
    moved = [Payload(renamed(each.name, prefixes) or each.name, each.shape, each.read, each.dtype) for each in payloads]
    of_text = text_layers(whole)
    tensors = dict(whole.named_parameters()) | stored_buffers(whole)
    towers = {
        name: each for name, each in tensors.items() if whole.get_submodule(name.rpartition(".")[0]) not in of_text
    }
    stored = _mapped(path for name, path in origin.items() if name.endswith(".safetensors"))
    wanted = _reverted(whole, towers).keys()
    if {each.name for each in moved} != tensors.keys() - towers.keys() or not wanted <= stored.keys():
        return None
    return whole, [*published(whole, moved), *(exact_payload(name, stored[name]) for name in wanted)]


def left_towers_out(skeleton: Any, folder: Path) -> bool:
    """Tell whether the checkpoint whose config is in `folder` is multimodal, and `skeleton` only its text model."""
    return not is_multimodal(skeleton.config) and is_multimodal(read_config(folder, "the base model"))


def _reverted(skeleton: Any, tensors: dict[str, Tensor]) -> dict[str, Tensor]:
    from transformers.core_model_loading import revert_weight_conversion

    return revert_weight_conversion(skeleton, tensors)


def _mapped(paths: Iterable[Path]) -> dict[str, Tensor]:
    return {name: tensor for path in paths for name, tensor in map_state(path).items()}
