"""Compress a gradient for the leader by top-k sparsification and block quantisation.

The tensors are treated as one flat vector, of which the largest `share` is sent. Index gaps and signs are entropy coded
(rANS). Magnitudes are multiples of a step size that BLOCK entries share, and entries that round to 0 are left out.
There is no error feedback: the residual would be the gradient of an older policy, and that made training worse.

Whatever the bytes, `add` adds finite numbers at valid indices, each at most once, or raises BadRecord. It allocates by what
the recipe allows, not by what the bytes claim.
"""

import struct
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor

from p2prl.errors import BadRecord, LearnerError
from p2prl.trainer.protocol import num_sent
from p2prl.versions.deltas import delta_entropy, delta_integers
from p2prl.versions.deltas.delta_entropy import take

BLOCK = 256  # This many entries share a quantisation step.
_ENTRIES_PER_RUN = 2**20
_VALUES_PER_SCAN = 2**22
_NUM_KEYS = 2**15  # Magnitudes are compared by the upper half of a float32, without its sign.
_HEAD = struct.Struct("<I")


class Run(NamedTuple):
    """Some entries of the flat vector, by rising index."""

    indices: np.ndarray | range
    values: np.ndarray


def encode(gradient: Sequence[Tensor], share: float, bits: int) -> bytes:
    """Return the largest `share` of all values, with `bits` bits for sign and magnitude. Raises LearnerError."""
    indices, values = _largest(gradient, num_sent(sum(value.numel() for value in gradient), share))
    if not np.isfinite(values).all():
        raise LearnerError("the gradient is not finite")
    last_index = -1
    runs = []
    for begin in range(0, len(indices), _ENTRIES_PER_RUN):
        part = indices[begin : begin + _ENTRIES_PER_RUN]
        runs.append(_encode_run(part, last_index, values[begin : begin + _ENTRIES_PER_RUN], 2 ** (bits - 1) - 1))
        last_index = int(part[-1])
    return b"".join(runs)


def add(data: memoryview, gradient: Sequence[Tensor], share: float, bits: int, begins: Sequence[int] = ()) -> None:
    """Add an encoded gradient to `gradient`, which a BadRecord leaves partly changed.

    If `gradient` has only shards, `begins` gives each shard's offset in the flat vector, followed by the vector's length.
    """
    num_values = begins[-1] if begins else sum(value.numel() for value in gradient)
    add_runs(decode(data, num_values, share, bits), gradient, begins)


def decode(data: memoryview, num_values: int, share: float, bits: int) -> Iterator[Run]:
    left = num_sent(num_values, share)
    last_index = -1
    while data:
        (num,) = _HEAD.unpack(take(data, _HEAD.size))
        if not 0 < num <= min(left, _ENTRIES_PER_RUN):
            raise BadRecord("a partial gradient has more entries than the recipe allows")
        indices, values, data = _decode_run(data[_HEAD.size :], num, last_index, 2 ** (bits - 1) - 1)
        left = left - num
        last_index = int(indices[-1])
        if last_index >= num_values:
            raise BadRecord("a partial gradient has an entry past the end of the gradient")
        yield Run(indices, values)


def sparsify(gradient: Sequence[Tensor], share: float, bits: int) -> None:
    """Sparsify and quantise a gradient in place, with the same result as `encode` followed by `add`."""
    indices, values = _largest(gradient, num_sent(sum(value.numel() for value in gradient), share))
    for value in gradient:
        value.zero_()
    steps, magnitudes = _rounded(values, 2 ** (bits - 1) - 1)
    add_runs([Run(indices, np.sign(values) * np.repeat(steps, BLOCK)[: len(values)] * magnitudes)], gradient)


def add_runs(runs: Iterable[Run], gradient: Sequence[Tensor], begins: Sequence[int] = ()) -> None:
    sizes = np.array([value.numel() for value in gradient])
    firsts = np.array(begins[:-1]) if begins else sizes.cumsum() - sizes
    bounds = np.stack([firsts, firsts + sizes])
    for indices, values in runs:
        is_dense = isinstance(indices, range)
        low, high = (bounds - indices.start).clip(0, len(indices)) if is_dense else np.searchsorted(indices, bounds)
        for number in np.flatnonzero(high - low).tolist():
            of_tensor = slice(low[number], high[number])
            flat = gradient[number].view(-1)
            added = torch.from_numpy(values[of_tensor]).to(flat.device)
            if is_dense:
                flat[max(0, indices.start - firsts[number]) :][: len(added)].add_(added)
            else:
                flat[torch.from_numpy(indices[of_tensor] - firsts[number]).to(flat.device)] += added


# -- choice ---------------------------------------------------------------------------------------------------------


def _largest(gradient: Sequence[Tensor], num: int) -> tuple[np.ndarray, np.ndarray]:
    """Return indices and values of the `num` largest entries. Ties go to the first, and zeros are never chosen."""
    counts = torch.zeros(_NUM_KEYS, dtype=torch.long)
    for _, values in _slices(gradient):
        counts += torch.bincount(_keys(values), minlength=_NUM_KEYS).cpu()
    counts[0] = 0
    above = counts.flip(0).cumsum(0).flip(0)  # This counts the entries with each key or a larger one.
    min_key = int((above > num).sum())  # From this key upwards, all entries fit.
    # Entries with the next lower key fill the remaining room.
    spare = num - int(above[min_key]) if min_key < _NUM_KEYS else num
    indices = []
    selected = []
    for begin, values in _slices(gradient):
        keys = _keys(values)
        chosen = keys >= max(min_key, 1)
        if spare and min_key > 1:
            equal = (keys == min_key - 1).nonzero().flatten()[:spare]
            chosen[equal] = True
            spare -= len(equal)
        index = chosen.nonzero().flatten()
        indices.append(begin + index.cpu().numpy())
        selected.append(values[index].cpu().numpy())
    return np.concatenate(indices), np.concatenate(selected)


def _slices(gradient: Sequence[Tensor]) -> Iterator[tuple[int, Tensor]]:
    begin = 0
    for value in gradient:
        for part in value.detach().flatten().split(_VALUES_PER_SCAN):
            yield begin, part
            begin += len(part)


def _keys(values: Tensor) -> Tensor:
    return values.abs().view(torch.int32) >> 16


# -- bytes ----------------------------------------------------------------------------------------------------------


def _rounded(values: np.ndarray, max_level: int) -> tuple[np.ndarray, np.ndarray]:
    """Return the step of each block, and the magnitudes as its multiples."""
    steps = np.maximum.reduceat(np.abs(values), np.arange(0, len(values), BLOCK)) / np.float32(max_level)
    steps = np.maximum(steps, np.finfo(np.float32).tiny)
    return steps, np.rint(np.abs(values) / np.repeat(steps, BLOCK)[: len(values)]).astype(np.uint8)


def _encode_run(indices: np.ndarray, last_index: int, values: np.ndarray, max_level: int) -> bytes:
    steps, magnitudes = _rounded(values, max_level)
    kept = magnitudes > 0
    kept[::BLOCK] = kept[-1] = True  # No block is empty, and the next run starts from the last index.
    counts = np.add.reduceat(kept, np.arange(0, len(kept), BLOCK), dtype=np.int64)
    gaps = np.diff(indices[kept], prepend=last_index) - 1
    if gaps.max() > delta_integers.MAX_NUMBER:
        raise LearnerError("the gradient has more than 2**31 zeros in a row, which can't be sent")
    symbols, bits = delta_integers.symbols_of(gaps, values[kept] < 0)
    coded = delta_entropy.encode(np.concatenate([symbols, magnitudes[kept]]), _contexts(len(gaps)), 2)
    blocks = steps.astype("<f4").tobytes() + (counts - 1).astype(np.uint8).tobytes()
    return _HEAD.pack(len(indices)) + blocks + coded + bits


def _decode_run(
    data: memoryview, num: int, last_index: int, max_level: int
) -> tuple[np.ndarray, np.ndarray, memoryview]:
    num_steps = -(-num // BLOCK)
    steps = np.frombuffer(take(data, 4 * num_steps), "<f4").astype(np.float32)
    counts = np.frombuffer(take(data[4 * num_steps :], num_steps), np.uint8).astype(np.int64) + 1
    if counts.sum() > num:
        raise BadRecord("a partial gradient has more entries than it says")
    num = int(counts.sum())
    # Each block had 5 bytes: its float32 step and its count.
    symbols, data = delta_entropy.decode(data[5 * num_steps :], _contexts(num), 2)
    gaps, is_negative, data = delta_integers.numbers_of(symbols[:num], data)
    magnitudes = symbols[num:]
    with np.errstate(over="ignore"):  # Infinite values are refused here.
        are_finite = np.isfinite(steps * np.float32(max_level))
    if magnitudes.max() > max_level or not (are_finite & (steps >= 0)).all():
        raise BadRecord("a partial gradient has a value that is too large")
    values = np.repeat(steps, counts) * magnitudes
    return last_index + np.cumsum(gaps + 1), np.where(is_negative, -values, values), data


def _contexts(num: int) -> np.ndarray:
    """Return the contexts of gaps, then of magnitudes."""
    return np.repeat(np.arange(2, dtype=np.uint8), num)
