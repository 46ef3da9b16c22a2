"""Compute how large a content of a version may be, so that larger ones are refused before they are downloaded.

In: the base model's tensors, the recipe's adapters. Out: bytes.

All versions have the base's tensors, or the recipe's adapters of them. A delta is only published when it is smaller than
its state.
"""

import json
from collections.abc import Iterable, Sequence
from math import prod
from pathlib import Path

from p2prl.models.lora_rule import Lora
from p2prl.models.state import TensorPlace, open_state

ENTRY_BYTES = 256  # for a tensor in a file's header, without its name
SLACK_BYTES = 4 * 2**10
BF16_BYTES = 2
DELTA_SHARE = {"full": 0.013, "lora": 0.3}  # of a version's size, as measured with SmolLM2


def max_content_bytes(base: Path, lora: Lora | None) -> int:
    """Return the limit. Raises BadRecord or StoreError for a base that can't be read."""
    with open_state(base) as (places, _):
        shapes = [(place.name, place.shape) for place in places] if lora is None else list(_adapters(places, lora))
    header = sum(ENTRY_BYTES + len(json.dumps(name)) for name, _ in shapes)
    return SLACK_BYTES + header + sum(BF16_BYTES * prod(shape) for _, shape in shapes)


def _adapters(places: Sequence[TensorPlace], lora: Lora) -> Iterable[tuple[str, tuple[int, ...]]]:
    """Yield both halves of each target's adapter; of all matrices when no tensor has a target's name."""
    matrices = [place for place in places if len(place.shape) == 2]
    targets = [place for place in matrices if place.name.removesuffix(".weight").rpartition(".")[2] in lora.targets]
    for place in targets or matrices:
        for side, half in zip(place.shape, ("lora_a", "lora_b"), strict=True):
            yield f"{place.name}.{half}", (side, lora.rank)
