"""Encode the change between two states (weight files) as a small, bit-exact delta, and apply deltas. Blocking; no torch.

A word is 16 bits, a chunk a run of words, and a frame the coded changes of several chunks. A keyframe is a published state.

    encode:  both states, chunk by chunk -> difference -> frames -> file
    apply:   parent, chunk by chunk -> patch by one delta after the other -> file -> its state hash

Applying a delta gives the encoded state byte for byte, or BadRecord and no file. A delta is verified as a
whole before it is decoded. One chunk a thread and one frame a delta are in memory. Files are not synced to the disk.

Why this coding (SmolLM2-135M, steps 20 to 30, learning rates 1e-6 and 1e-5): .32 and 1.3 % of the weights change. Which
ones depends on a weight's exponent alone, so positions are coded within classes of one exponent (`delta_positions`): 1.4
and 3.9 bits a change, instead of 9.7 and 7.7. With the sizes of changes, coded by class in a static rANS
(`delta_entropy`), a delta takes .124 and .49 % of the full size; PULSE's scheme takes .51 and 2.0 %. Statistics by tensor,
row or column would save less than 2 %.
"""

import json
import os
import struct
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import groupby, pairwise
from math import prod
from mmap import mmap
from pathlib import Path
from typing import BinaryIO

import msgspec
import numpy as np

from p2prl.errors import BadRecord, DeltaError, StoreError
from p2prl.models.state import TensorLocation, open_state, state_hash
from p2prl.versions.deltas.delta_chunk import Changes, difference, patch
from p2prl.versions.deltas.delta_format import CHUNK_WORDS, Header, Writer, read_changes, read_header, verified_bytes
from p2prl.versions.deltas.delta_positions import Scratch

MAX_MERGED = 16  # deltas to apply at once: each has a frame in memory and an open file
_WAITING_PER_THREAD = 4
_WRONG_RESULT = "the delta gives a different state than its header says; fetch it from another peer"


class DeltaInfo(msgspec.Struct, frozen=True):
    num_bytes: int
    num_changed: int
    num_parameters: int


class _Chunk(msgspec.Struct, frozen=True):
    """A run of the tensors' bytes in the order of their names, all fp16 or none."""

    pieces: tuple[tuple[int, int], ...]  # (begin, end) byte offsets in the file
    is_fp16: bool
    num_bytes: int
    offset: int  # among the bytes of all tensors

    @property
    def num_words(self) -> int:
        return -(-self.num_bytes // 2)


def encode(parent: Path, child: Path, out: Path, *, threads: int = 1, of_child: bytes = b"") -> DeltaInfo:
    """Write the delta from `parent` to `child`. Raises DeltaError when their tensors differ in name, type or shape.

    `of_child`: the child's state hash, where it is known.
    """
    with open_state(parent) as (old, old_data), open_state(child) as (new, new_data):
        _require_same(old, new)
        pairs = list(zip(_chunks(old), _chunks(new), strict=True))

        def changes(pair: tuple[_Chunk, _Chunk], scratch: Scratch) -> Changes:
            before, after = pair
            words = _words(before, old_data, scratch, "parent"), _words(after, new_data, scratch, "child")
            return difference(*words, before.is_fp16, scratch)

        num_parameters = sum(prod(tensor.shape) for tensor in new)
        hashes = state_hash(parent), of_child or state_hash(child)
        with closing(_parallel_map(changes, pairs, threads)) as chunk_changes:
            return write(out, chunk_changes, *hashes, num_parameters)


def write(out: Path, changes: Iterable[Changes], of_parent: bytes, of_child: bytes, num_parameters: int) -> DeltaInfo:
    """Write a delta whose changes are known, chunk by chunk."""
    with _atomic_write(out) as file:
        writer = Writer(file)
        for chunk_changes in changes:
            writer.add(chunk_changes)
        num_bytes = writer.finish(of_parent, of_child, num_parameters)
    return DeltaInfo(num_bytes, writer.num_changed, num_parameters)


def apply(
    parent: Path,
    deltas: Sequence[Path],
    out: Path,
    *,
    expected: bytes,
    threads: int = 1,
    is_wanted: Callable[[], bool] = lambda: True,
) -> None:
    """Apply deltas one after the other and write the resulting state, whose hash must be `expected`.

    Raises DeltaError as soon as the result is no longer wanted (`is_wanted`).
    """
    with _atomic_write(out) as file:
        apply_into(parent, deltas, Path(file.name), expected=expected, threads=threads, is_wanted=is_wanted)


def apply_into(
    parent: Path,
    deltas: Sequence[Path],
    out: Path,
    *,
    expected: bytes,
    threads: int = 1,
    is_wanted: Callable[[], bool] = lambda: True,
) -> None:
    """Like `apply`, but straight into an empty file, which is useless after a failure.

    `out` may also be `parent` itself, if p2prl wrote that file. Then the weights take no further memory.
    """
    headers = [read_header(delta) for delta in deltas]
    _require_chain(headers, expected)
    ends = [verified_bytes(delta) for delta in deltas]
    with open_state(parent) as (tensors, data), ExitStack() as stack:
        num_parameters = sum(prod(tensor.shape) for tensor in tensors)
        if any(header.num_parameters != num_parameters for header in headers):
            raise BadRecord("a delta is for a state of another size; fetch the delta of this version")
        chunks = list(_chunks(tensors))
        num_words = [chunk.num_words for chunk in chunks]
        changes = [
            stack.enter_context(closing(read_changes(delta, num_words, end)))
            for delta, end in zip(deltas, ends, strict=True)
        ]

        def write_child(item: tuple[_Chunk, *tuple[Changes, ...]], scratch: Scratch) -> None:
            chunk, *steps = item
            if not is_wanted():
                raise DeltaError("this state is no longer wanted")
            words = _words(chunk, data, scratch, "child")
            for step in steps:
                patch(words, step, chunk.is_fp16, scratch)
            content = words.view(np.uint8)[: chunk.num_bytes].data
            _write_at(file.fileno(), content, len(head) + chunk.offset)

        head = _state_header(tensors)
        is_in_place = out == parent
        assert not is_in_place or data[: len(head)] == head, "only a file with p2prl's layout is patched in place"
        try:
            with open(os.open(out, os.O_WRONLY | os.O_CREAT, 0o666), "wb", buffering=0) as file:
                _write_at(file.fileno(), memoryview(head), 0)
                with closing(_parallel_map(write_child, zip(chunks, *changes, strict=True), threads)) as done:
                    deque(done, maxlen=0)
        except OSError as error:
            raise StoreError(f"can't write {out}: {error.strerror or error}; free some disk space") from error
    if state_hash(out) != expected:
        raise BadRecord(_WRONG_RESULT if is_in_place else _wrong_result(parent, headers[0]))


# -- checks ---------------------------------------------------------------------------------------------------------


def _require_same(old: Sequence[TensorLocation], new: Sequence[TensorLocation]) -> None:
    before, after = ({tensor.name: (tensor.dtype, tensor.shape) for tensor in tensors} for tensors in (old, new))
    added = sorted(after.keys() - before.keys())
    removed = sorted(before.keys() - after.keys())
    if added or removed:
        raise DeltaError(
            f"the states have different tensors: {len(added)} added, {len(removed)} removed, such as "
            f"{(added or removed)[0]!r}; this version needs a keyframe (its full weights)"
        )
    for name, (dtype, shape) in after.items():
        if before[name] != (dtype, shape):
            was, is_now = (f"{kind} {list(form)}" for kind, form in (before[name], (dtype, shape)))
            raise DeltaError(
                f"tensor {name!r} was {was} and is {is_now}; this version needs a keyframe (its full weights)"
            )


def _require_chain(headers: Sequence[Header], expected: bytes) -> None:
    assert headers, "there is nothing to apply"
    if any(first.child != second.parent for first, second in pairwise(headers)):
        raise BadRecord("the deltas don't follow each other; fetch the deltas up to this version")
    if headers[-1].child != expected:
        raise BadRecord(
            f"the delta leads to state {headers[-1].child.hex()[:16]}, not to {expected.hex()[:16]}; "
            "fetch the delta of this version"
        )


def _wrong_result(parent: Path, header: Header) -> str:
    if state_hash(parent) != header.parent:
        return f"the delta starts from state {header.parent.hex()[:16]}, not from the state here; fetch a keyframe"
    return _WRONG_RESULT


# -- states ---------------------------------------------------------------------------------------------------------


def _chunks(tensors: Sequence[TensorLocation]) -> Iterator[_Chunk]:
    """Cut the tensors into full chunks, across their borders; only the last one of a type is shorter."""
    offset = 0
    for is_fp16, group in groupby(tensors, lambda tensor: tensor.dtype == "F16"):
        pieces: list[tuple[int, int]] = []
        left = 2 * CHUNK_WORDS
        for tensor in group:
            begin = tensor.begin
            while begin < tensor.end:
                end = min(tensor.end, begin + left)
                pieces.append((begin, end))
                left -= end - begin
                begin = end
                if not left:
                    yield _Chunk(tuple(pieces), is_fp16, 2 * CHUNK_WORDS, offset)
                    pieces = []
                    left = 2 * CHUNK_WORDS
                    offset = offset + 2 * CHUNK_WORDS
        if pieces:
            yield _Chunk(tuple(pieces), is_fp16, 2 * CHUNK_WORDS - left, offset)
            offset += 2 * CHUNK_WORDS - left


def _words(chunk: _Chunk, data: mmap, scratch: Scratch, name: str) -> np.ndarray:
    """Copy the bytes of a chunk, as little-endian words."""
    content = scratch.array(name, 2 * chunk.num_words, np.uint8)
    content[-1:] = 0  # the other half of an odd last byte
    filled = 0
    for begin, end in chunk.pieces:
        content[filled : filled + end - begin] = np.frombuffer(data, np.uint8, end - begin, begin)
        filled += end - begin
    return content.view("<u2")


def _state_header(tensors: Sequence[TensorLocation]) -> bytes:
    """Return the header of a state file, as `models.state.write_payloads` writes it."""
    tree: dict[str, object] = {}
    begin = 0
    for tensor in tensors:
        end = begin + tensor.end - tensor.begin
        tree[tensor.name] = {"dtype": tensor.dtype, "shape": list(tensor.shape), "data_offsets": [begin, end]}
        begin = end
    text = json.dumps(tree, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return struct.pack("<Q", len(text)) + text


@contextmanager
def _atomic_write(path: Path) -> Iterator[BinaryIO]:
    """Open a file that replaces `path` when the block succeeds, and is deleted otherwise."""
    staged = path.with_name(f".{path.name}.{os.getpid()}.staged")
    try:
        with staged.open("w+b") as file:
            yield file
        staged.replace(path)
    except OSError as error:
        raise StoreError(f"can't write {path}: {error.strerror or error}; free some disk space") from error
    finally:
        staged.unlink(missing_ok=True)


def _write_at(descriptor: int, content: memoryview, offset: int) -> None:
    while len(content):
        num_bytes = os.pwrite(descriptor, content, offset)
        content = content[num_bytes:]
        offset = offset + num_bytes


def _parallel_map[T, R](work: Callable[[T, Scratch], R], items: Iterable[T], threads: int) -> Generator[R]:
    """Map `work` over `items` in several threads, each with its own scratch, and yield the results in order."""
    idle = [Scratch() for _ in range(threads)]

    def run(item: T) -> R:
        scratch = idle.pop()
        try:
            return work(item, scratch)
        finally:
            idle.append(scratch)

    if threads == 1:
        yield from map(run, items)
        return
    waiting: deque[Future[R]] = deque()
    with ThreadPoolExecutor(threads) as pool:
        for item in items:
            waiting.append(pool.submit(run, item))
            if len(waiting) > _WAITING_PER_THREAD * threads:
                yield waiting.popleft().result()
        while waiting:
            yield waiting.popleft().result()
