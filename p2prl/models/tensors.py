"""The state of a torch module, written to and read from state files exactly.

A state file is a safetensors file. A `Payload` is a tensor to write, whose bytes are read on demand.

A state is the whole model: the parameters (a tied one once, under the name that `named_parameters` gives it) and the buffers
that checkpoints store. Parameters are rounded to bf16, to nearest even, on the way out and never on the way in. Buffers are
never rounded. `load_into` applies all of a file or none of it.
"""

from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from p2prl.errors import BadRecord
from p2prl.models.architecture import stored_buffers
from p2prl.models.state import BF16, Payload, copy_of, open_state, require_tensors, write_payloads
from p2prl.models.tensor_cores import row_tiles

DTYPES = {  # by their names in safetensors
    BF16: torch.bfloat16, "F16": torch.float16, "F32": torch.float32, "F64": torch.float64, "BOOL": torch.bool,
    "U8": torch.uint8, "I8": torch.int8, "I16": torch.int16, "I32": torch.int32, "I64": torch.int64,
    "U16": torch.uint16, "U32": torch.uint32, "U64": torch.uint64,
    "F8_E4M3": torch.float8_e4m3fn, "F8_E5M2": torch.float8_e5m2,
}  # fmt: skip
_DTYPE_NAMES = {dtype: name for name, dtype in DTYPES.items()}


def write_state(module: torch.nn.Module, path: Path) -> bytes:
    """Write the module's state atomically; returns the state hash."""
    parameters = [payload_of(name, tensor) for name, tensor in module.named_parameters()]
    buffers = [exact_payload(name, _narrowest(tensor)) for name, tensor in stored_buffers(module).items()]
    return write_payloads(path, [*parameters, *buffers])


def _narrowest(buffer: torch.Tensor) -> torch.Tensor:
    """Return the buffer in bf16 where that loses nothing, so that its hash doesn't depend on how it was loaded."""
    fits = buffer.is_floating_point() and torch.equal(buffer.bfloat16().to(buffer.dtype), buffer)
    return buffer.bfloat16() if fits else buffer


def write_tensors(tensors: Mapping[str, torch.Tensor], path: Path) -> bytes:
    return write_payloads(path, [payload_of(name, tensor) for name, tensor in tensors.items()])


def payload_of(name: str, tensor: torch.Tensor) -> Payload:
    # Rounded only when it is written, so that at most one rounded tensor is in memory.
    def read() -> memoryview:
        rounded = tensor.detach().to("cpu", torch.bfloat16).contiguous()
        return rounded.view(torch.int16).reshape(-1).numpy().data

    return Payload(name, tuple(tensor.shape), read)


def exact_payload(name: str, tensor: torch.Tensor) -> Payload:
    """Return a tensor to be written in its own dtype."""

    def read() -> memoryview:
        return tensor.detach().cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data

    return Payload(name, tuple(tensor.shape), read, _DTYPE_NAMES[tensor.dtype])


def tensor_of(payload: Payload) -> torch.Tensor:
    """Return a copy of the payload's tensor."""
    content = bytearray(payload.read())
    dtype = DTYPES[payload.dtype]
    flat = torch.frombuffer(content, dtype=dtype) if content else torch.empty(0, dtype=dtype)
    return flat.reshape(payload.shape)


def read_state(path: Path) -> dict[str, torch.Tensor]:
    """Return copies of the tensors of a file without buffers, by name. Raises BadRecord unless all are bf16."""
    with open_state(path) as (entries, data):
        for entry in entries:
            if entry.dtype != BF16:
                raise BadRecord(f"weights are bf16, but {entry.name!r} is {entry.dtype}; fetch them from another peer")
        return {entry.name: tensor_of(copy_of(entry, data)) for entry in entries}


def map_state(path: Path) -> dict[str, torch.Tensor]:
    """Return the file's tensors, memory-mapped."""
    with open_state(path) as (entries, _):
        content = torch.from_file(str(path), shared=False, size=path.stat().st_size, dtype=torch.uint8)
    tensors = {}
    for entry in entries:
        dtype = DTYPES[entry.dtype]
        raw = content[entry.begin : entry.end]
        aligned = raw.clone() if entry.begin % dtype.itemsize else raw
        tensors[entry.name] = aligned.view(dtype).view(entry.shape)
    return tensors


def load_into(module: torch.nn.Module, path: Path, quantised: Mapping[str, Any] = {}) -> None:
    """Copy the file's state into the module (any dtype, any device). Raises BadRecord unless it fits exactly.

    `quantised`: quantised matrices, which aren't registered as parameters; see `models.quantised`.
    """
    buffers = stored_buffers(module)
    targets = dict(module.named_parameters()) | buffers | dict(quantised)
    shapes = {name: target.shape for name, target in targets.items()}
    with torch.no_grad():
        for name, tensor in checked_tensors(path, shapes, buffers):
            copy_weight(targets[name], tensor)


def copy_weight(target: Any, source: torch.Tensor) -> None:
    """Copy into a tensor or a quantised matrix. torch itself would convert a whole matrix in RAM before uploading it."""
    if isinstance(target, torch.Tensor) and target.ndim == 2 and target.dtype != source.dtype:
        for tile, values in zip(row_tiles(target), row_tiles(source), strict=True):
            tile.copy_(values.to(tile.device))
    else:
        target.copy_(source)


def checked_tensors(
    path: Path, shapes: Mapping[str, torch.Size], any_dtype: Collection[str] = ()
) -> Iterator[tuple[str, torch.Tensor]]:
    """Yield the file's tensors, memory-mapped. Raises BadRecord before the first unless they have these shapes."""
    with open_state(path) as (entries, _):
        dtypes = {entry.name: entry.dtype for entry in entries if entry.name in any_dtype}
        require_tensors(entries, shapes, "these weights are of another model than the recipe's", dtypes)
    yield from map_state(path).items()
