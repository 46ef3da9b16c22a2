"""Reads, validates, writes and hashes state files: the safetensors files that hold a version's weights. No torch.

Parameters are bf16; a stored buffer has another type where bf16 would change it. A file may come from a hostile peer.

Invariants: the whole header is checked before it is used (size, names, types, shapes, offsets that cover the data
exactly once); the hash depends on names, types, shapes and bytes alone, never on the file's layout or metadata; memory
stays bounded whatever the size of the file; the same tensors give the same file, byte for byte.
"""

import errno
import json
import mmap
import os
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from math import prod
from pathlib import Path
from typing import Annotated, Any

import msgspec
from blake3 import blake3
from msgspec import Meta

from p2prl.errors import BadRecord, StoreError

MAX_HEADER_BYTES = 4 * 2**20
MAX_NAME_BYTES = 512
MAX_DIMENSIONS = 8
BF16 = "BF16"

_DTYPE_BYTES = {"BOOL": 1, "U8": 1, "I8": 1, "F8_E4M3": 1, "F8_E5M2": 1, "I16": 2, "U16": 2, "F16": 2, BF16: 2}
_DTYPE_BYTES |= {"I32": 4, "U32": 4, "F32": 4, "I64": 8, "U64": 8, "F64": 8}
_DOMAIN = b"p2prl state 1\0"  # domain separator of the hash
_METADATA = "__metadata__"
_Size = Annotated[int, Meta(ge=0, le=2**62)]


class TensorLocation(msgspec.Struct, frozen=True):
    """A tensor in a file: `begin` and `end` are byte offsets from the start of the file."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    begin: int
    end: int


class Payload(msgspec.Struct, frozen=True):
    """A tensor to write: `read` returns its bytes."""

    name: str
    shape: tuple[int, ...]
    read: Callable[[], memoryview]
    dtype: str = BF16

    @property
    def num_bytes(self) -> int:
        return _DTYPE_BYTES[self.dtype] * prod(self.shape)


def copy_of(location: TensorLocation, data: mmap.mmap) -> Payload:
    """Return a tensor of an open state file, to write it unchanged."""
    return Payload(
        location.name, location.shape, lambda: memoryview(data[location.begin : location.end]), location.dtype
    )


# -- reading --------------------------------------------------------------------------------------------------------


class _Entry(msgspec.Struct, forbid_unknown_fields=True):
    """A tensor in the file's header; offsets are from the end of the header."""

    dtype: str
    shape: Annotated[tuple[_Size, ...], Meta(max_length=MAX_DIMENSIONS)]
    data_offsets: tuple[_Size, _Size]


def _refuse_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    result = dict(pairs)
    if len(result) != len(pairs):
        raise ValueError("a key appears twice")
    return result


def _locate(name: str, entry: _Entry, data_begin: int) -> TensorLocation:
    begin, end = entry.data_offsets
    if not name or len(name.encode()) > MAX_NAME_BYTES:
        raise ValueError(f"a tensor name is empty or over {MAX_NAME_BYTES} bytes")
    if entry.dtype not in _DTYPE_BYTES or end - begin != prod(entry.shape) * _DTYPE_BYTES[entry.dtype]:
        raise ValueError(f"tensor {name[:64]!r} has an unknown type, or offsets that don't fit its shape")
    return TensorLocation(name, entry.dtype, entry.shape, data_begin + begin, data_begin + end)


def parse_header(header: bytes, file_bytes: int) -> list[TensorLocation]:
    """Return the tensors of a file of `file_bytes` bytes with this JSON header, sorted by name. Raises BadRecord."""
    data_begin = 8 + len(header)  # the file starts with the header's length, in 8 bytes
    try:
        tree = msgspec.convert(json.loads(header, object_pairs_hook=_refuse_duplicates), dict[str, Any])
        msgspec.convert(tree.pop(_METADATA, {}), dict[str, str])
        entries = msgspec.convert(tree, dict[str, _Entry])
        locations = [_locate(name, entry, data_begin) for name, entry in entries.items()]
    except (ValueError, RecursionError) as error:  # errors of json, msgspec and Unicode are ValueErrors
        raise BadRecord(f"not a weights file: {str(error)[:200]}; fetch it from another peer") from error
    by_offset = sorted(locations, key=lambda location: (location.begin, location.end))
    ends = [data_begin, *(location.end for location in by_offset)]
    if any(location.begin != end for location, end in zip(by_offset, ends, strict=False)) or ends[-1] != file_bytes:
        raise BadRecord("not a weights file: its tensors overlap, leave holes or end elsewhere than the file does")
    return sorted(locations, key=lambda location: location.name)


@contextmanager
def open_state(path: Path) -> Iterator[tuple[list[TensorLocation], mmap.mmap]]:
    """Yield the validated tensor locations, sorted by name, and the memory-mapped file."""
    try:
        with path.open("rb") as file:
            file_bytes = os.fstat(file.fileno()).st_size
            start = file.read(8)
            if len(start) < 8:
                raise BadRecord(f"{path.name} is not a weights file: it has {len(start)} bytes; fetch it again")
            (header_bytes,) = struct.unpack("<Q", start)
            if header_bytes > min(MAX_HEADER_BYTES, file_bytes - 8):
                raise BadRecord(
                    f"{path.name} is not a weights file: its header claims {header_bytes} bytes; fetch it again"
                )
            locations = parse_header(file.read(header_bytes), file_bytes)
            with mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
                yield locations, data
    except OSError as error:
        raise StoreError(
            f"can't read the weights {path}: {error.strerror or error}; fetch or make them again"
        ) from error


def require_tensors(
    locations: Sequence[TensorLocation], wanted: Mapping[str, Sequence[int]], what: str, dtypes: Mapping[str, str] = {}
) -> None:
    """Raise BadRecord unless the file has exactly the wanted shapes, in `dtypes` or else bf16. `what` begins the message."""
    present = {location.name for location in locations}
    missing = sorted(wanted.keys() - present)
    unexpected = sorted(present - wanted.keys())
    if missing or unexpected:
        raise BadRecord(
            f"{what}: the file {'lacks' if missing else 'has an unknown'} {(missing or unexpected)[0][:64]!r} "
            f"({len(missing)} missing, {len(unexpected)} unexpected)"
        )
    for location in locations:
        shape = tuple(wanted[location.name])
        dtype = dtypes.get(location.name, BF16)
        if location.shape != shape or location.dtype != dtype:
            raise BadRecord(
                f"{what}: {location.name!r} is {location.dtype} {list(location.shape)}, not {dtype} {list(shape)}"
            )


def require_same_layout(locations: Sequence[TensorLocation], model: Sequence[TensorLocation], what: str) -> None:
    """Raise BadRecord unless the file has the names, shapes and types of `model`."""
    shapes = {location.name: location.shape for location in model}
    require_tensors(locations, shapes, what, {location.name: location.dtype for location in model})


def _frame(name: str, dtype: str, shape: Sequence[int], num_bytes: int) -> bytes:
    """Return what precedes a tensor's bytes in the hash: each part with its length, so that no two states collide."""
    text = name.encode()
    parts = (struct.pack("<I", len(text)), text, struct.pack("<I", len(dtype)), dtype.encode())
    return b"".join(parts) + struct.pack(f"<I{len(shape)}QQ", len(shape), *shape, num_bytes)


def state_hash(path: Path) -> bytes:
    """blake3 over the tensors sorted by name. Raises BadRecord for a malformed file, StoreError for an unreadable one."""
    with open_state(path) as (locations, data):
        digest = blake3(_DOMAIN, max_threads=blake3.AUTO)
        for location in locations:
            digest.update(_frame(location.name, location.dtype, location.shape, location.end - location.begin))
            with memoryview(data)[location.begin : location.end] as content:
                digest.update(content)
    return digest.digest()


# -- writing --------------------------------------------------------------------------------------------------------


def _header(payloads: Sequence[Payload], metadata: Mapping[str, str]) -> bytes:
    tree: dict[str, object] = {_METADATA: metadata} if metadata else {}
    begin = 0
    for payload in payloads:
        end = begin + payload.num_bytes
        tree[payload.name] = {"dtype": payload.dtype, "shape": list(payload.shape), "data_offsets": [begin, end]}
        begin = end
    text = json.dumps(tree, separators=(",", ":")).encode()
    return text + b" " * (-len(text) % 8)  # data starts at a multiple of 8, as safetensors' own writer does


def write_payloads(
    path: Path, payloads: Sequence[Payload], metadata: Mapping[str, str] | None = None, durable: bool = True
) -> bytes:
    """Write tensors atomically and return the state hash; the order of `payloads` doesn't matter.

    `metadata` is for other software; a version's file has none. Without `durable` the file may be lost in a power cut.
    """
    staged = path.with_name(f".{path.name}.{os.getpid()}.staged")
    try:
        path.parent.mkdir(parents=True, exist_ok=True)
        name = _write(staged, payloads, metadata or {})
        (commit if durable else os.replace)(staged, path)
    except OSError as error:
        raise _write_error(path, error) from error
    finally:
        staged.unlink(missing_ok=True)
    return name


def fill_state(path: Path, payloads: Sequence[Payload]) -> bytes:
    """Like `write_payloads`, but straight into a file that nobody reads yet. It may be in memory, and is not synced."""
    try:
        return _write(path, payloads, {})
    except OSError as error:
        raise _write_error(path, error) from error


def reserve(path: Path, num_bytes: int) -> None:
    """Allocate a file's space, so that `fill_state` is quick and does not run out of it. Raises StoreError."""
    try:
        with open(path, "ab") as file:
            if hasattr(os, "posix_fallocate"):  # macOS lacks it
                os.posix_fallocate(file.fileno(), 0, num_bytes)
    except OSError as error:
        if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):  # a file system that can't do it
            raise _write_error(path, error) from error


def _write(path: Path, payloads: Sequence[Payload], metadata: Mapping[str, str]) -> bytes:
    ordered = sorted(payloads, key=lambda payload: payload.name)
    assert all(first.name != second.name for first, second in pairwise(ordered)), "a tensor name appears twice"
    header = _header(ordered, metadata)
    digest = blake3(_DOMAIN, max_threads=blake3.AUTO)
    # Without O_TRUNC, which would give up the space that `reserve` allocated.
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o666), "wb") as file:
        file.write(struct.pack("<Q", len(header)) + header)
        for payload in ordered:
            content = payload.read().cast("B")
            assert content.nbytes == payload.num_bytes, payload.name
            digest.update(_frame(payload.name, payload.dtype, payload.shape, payload.num_bytes))
            digest.update(content)
            file.write(content)
        file.truncate()
    return digest.digest()


def _write_error(path: Path, error: OSError) -> StoreError:
    return StoreError(f"can't write the weights {path}: {error.strerror or error}; free some disk space")


def hash_payloads(payloads: Sequence[Payload]) -> bytes:
    """Return the state hash that `write_payloads` would, without writing."""
    digest = blake3(_DOMAIN, max_threads=blake3.AUTO)
    for payload in sorted(payloads, key=lambda payload: payload.name):
        digest.update(_frame(payload.name, payload.dtype, payload.shape, payload.num_bytes))
        digest.update(payload.read().cast("B"))
    return digest.digest()


def commit(staged: Path, target: Path) -> None:
    """Rename a file once its bytes are on the disk, and wait until the new name is there too."""
    sync(staged)
    os.replace(staged, target)
    sync(target.parent)


def sync(path: Path) -> None:
    """Wait until a file or a folder is on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
