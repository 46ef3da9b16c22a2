"""The bf16 state of a torch module: written to and read from state files, exactly.

In: a module or a state file. Out: a state file and its hash, tensors, or a module that carries the file's weights.

Invariants: parameters only, a tied one once, under the name `named_parameters` gives it; float32 masters are rounded to
bf16 (to nearest even) on the way out and never on the way in; `load_into` applies all of a file or none of it.
"""

from collections.abc import Iterator, Mapping
from mmap import mmap
from pathlib import Path
from typing import Any

import torch

from p2prl.errors import BadRecord
from p2prl.models.state import BF16, Payload, TensorPlace, open_state, require_tensors, write_payloads


def write_state(module: torch.nn.Module, path: Path) -> bytes:
    """Write the bf16 rounding of all parameters atomically; returns the state hash."""
    return write_tensors(dict(module.named_parameters()), path)


def write_tensors(tensors: Mapping[str, torch.Tensor], path: Path) -> bytes:
    return write_payloads(path, [payload_of(name, tensor) for name, tensor in tensors.items()])


def payload_of(name: str, tensor: torch.Tensor) -> Payload:
    # Rounded only when it is written, so that at most one rounded tensor is in memory.
    def read() -> memoryview:
        rounded = tensor.detach().to("cpu", torch.bfloat16).contiguous()
        return rounded.view(torch.int16).reshape(-1).numpy().data

    return Payload(name, tuple(tensor.shape), read)


def read_state(path: Path) -> dict[str, torch.Tensor]:
    """Return copies of the file's tensors in bf16, by name."""
    with open_state(path) as (places, data):
        return dict(_tensors(places, data))


def map_state(path: Path) -> dict[str, torch.Tensor]:
    """Return the file's bf16 tensors without reading them: the system loads what is used, and can drop it again."""
    with open_state(path) as (places, _):
        content = torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8)
        return {place.name: content[place.begin : place.end].view(torch.bfloat16).view(place.shape) for place in places}


def _tensors(places: list[TensorPlace], data: mmap) -> Iterator[tuple[str, torch.Tensor]]:
    for place in places:
        if place.dtype != BF16:
            raise BadRecord(f"weights are bf16, but {place.name!r} is {place.dtype}; fetch them from another peer")
        content = bytearray(data[place.begin : place.end])
        flat = torch.frombuffer(content, dtype=torch.bfloat16) if content else torch.empty(0, dtype=torch.bfloat16)
        yield place.name, flat.reshape(place.shape)


def load_into(module: torch.nn.Module, path: Path, packed: Mapping[str, Any] = {}) -> None:
    """Copy the file's weights into the module (any dtype, any device). Raises BadRecord unless it fits exactly.

    `packed`: matrices that are no parameters, see `models.packed`.
    """
    parameters = dict(module.named_parameters()) | dict(packed)
    with torch.no_grad():
        for name, tensor in checked_tensors(path, {name: parameter.shape for name, parameter in parameters.items()}):
            parameters[name].copy_(tensor)


def checked_tensors(path: Path, shapes: Mapping[str, torch.Size]) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the file's tensors one by one. Raises BadRecord before the first unless they have these shapes."""
    with open_state(path) as (places, data):
        require_tensors(places, shapes, "these weights are of another model than the recipe's")
        yield from _tensors(places, data)
