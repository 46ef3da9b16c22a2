"""Renumber the positions of a chunk of weights so that 16-bit words with the same exponent (a class) lie together.

A word's exponent decides how likely a step changes it: updates are about as large as the learning rate for all weights,
and one shows when it is a good part of the weight's last bit. So changes are spread evenly within a class, and the gaps
between them are cheap to code. Both sides know the classes from the weights before the step.

The rank of a word is the number of words in lower classes and of earlier ones in its own. It needs no sorting: each class
is a bit mask over the chunk, and running counts of its bits (by the 64-bit lane) are looked up or searched.
"""

import numpy as np
from numpy.typing import DTypeLike

from p2prl.errors import BadRecord

NUM_CLASSES = 32
LOWEST_BF16 = 126 - (NUM_CLASSES - 1)  # classes of bf16: exponents of 2**-32 and less, ..., 2**-1 and more
_BLOCK = 2**17  # words worked on at a time, so that they stay in the cache
_PLANES = 5  # bits of a class number
assert 1 << _PLANES == NUM_CLASSES
_ONES = np.uint64(0x0101010101010101)
_TOPS = np.uint64(0x8080808080808080)
_NTH_IN_BYTE = np.array([sorted(range(8), key=lambda bit: not byte >> bit & 1) for byte in range(256)], np.uint8)


class Scratch:
    """Arrays that a thread reuses for each chunk, since allocating them would take as long as the work."""

    def __init__(self) -> None:
        self._buffers: dict[str, np.ndarray] = {}

    def array(self, name: str, length: int, dtype: DTypeLike) -> np.ndarray:
        """Return an uninitialised array. The last array of this name is no longer valid."""
        buffer = self._buffers.get(name)
        if buffer is None or len(buffer) < length:
            buffer = self._buffers[name] = np.empty(length, dtype)
        return buffer[:length]


class Classes:
    """Classes of one chunk, valid until the scratch is used for another."""

    def __init__(self, words: np.ndarray, is_fp16: bool, scratch: Scratch) -> None:
        self.num_words = len(words)
        self._lanes = max(1, -(-len(words) // 64))  # a chunk may be empty
        self._class_of = scratch.array("class of", self._lanes * 64, np.uint8)
        self._class_of[-64:] = 0  # words that fill up the last lane never change
        for begin in range(0, len(words), _BLOCK):
            part = words[begin : begin + _BLOCK]
            self._class_of[begin : begin + len(part)] = _classes(part, is_fp16)
        self._masks = scratch.array("masks", NUM_CLASSES * self._lanes, np.uint64)
        _fill_masks(self._masks.reshape(NUM_CLASSES, -1), self._bit_planes(scratch))
        counts = scratch.array("counts", len(self._masks), np.uint8)
        np.bitwise_count(self._masks, out=counts)
        self._before = scratch.array("before", len(counts) + 1, np.uint32)  # words of lower rank than the lane's
        self._before[0] = 0
        np.cumsum(counts, out=self._before[1:], dtype=np.uint32)
        self.first_ranks = self._before[:: self._lanes].astype(np.int64)  # of each class, and the end

    def of(self, positions: np.ndarray) -> np.ndarray:
        """Return the class of each position."""
        return self._class_of.take(positions)

    def ranks(self, positions: np.ndarray) -> np.ndarray:
        lanes = self.of(positions) * np.int64(self._lanes) + (positions >> 6)
        below = self._masks.take(lanes) << (~positions & 63).view(np.uint64) << 1
        return np.add(self._before.take(lanes), np.bitwise_count(below), dtype=np.int64)

    def positions(self, ranks: np.ndarray) -> np.ndarray:
        """Invert `ranks`. Raises BadRecord for a rank that no word has."""
        if len(ranks) and not 0 <= ranks.min() <= ranks.max() < self._before[-1]:
            raise BadRecord("a delta changes a weight that isn't there; fetch it from another peer")
        lanes = np.searchsorted(self._before, ranks.astype(np.uint32), side="right") - 1
        first_lanes = lanes // self._lanes * self._lanes
        bits = _nth_bit(self._masks.take(lanes), ranks - self._before.take(lanes))
        positions = (lanes - first_lanes) * 64 + bits
        if len(positions) and positions.max() >= self.num_words:
            raise BadRecord("a delta changes a weight past the end; fetch it from another peer")
        return positions

    def _bit_planes(self, scratch: Scratch) -> np.ndarray:
        """Return the bits of all class numbers: [_PLANES, lanes]."""
        planes = scratch.array("planes", _PLANES * self._lanes, np.uint64).reshape(_PLANES, -1)
        for begin in range(0, len(self._class_of), _BLOCK):
            part = self._class_of[begin : begin + _BLOCK]
            lanes = slice(begin // 64, (begin + len(part)) // 64)
            for bit, plane in enumerate(planes):
                plane[lanes] = np.packbits(part & np.uint8(1 << bit), bitorder="little").view("<u8")
        return planes


def _classes(words: np.ndarray, is_fp16: bool) -> np.ndarray:
    if is_fp16:
        return (words >> 10) & 31
    exponents = (words << 1) >> 8  # drops a bf16's sign and its 7 mantissa bits
    np.clip(exponents, LOWEST_BF16, LOWEST_BF16 + NUM_CLASSES - 1, out=exponents)
    return exponents - LOWEST_BF16


def _fill_masks(masks: np.ndarray, planes: np.ndarray) -> None:
    """Compute for each class which words belong to it: `masks` [NUM_CLASSES, lanes]."""
    masks[0] = ~np.uint64(0)
    num_filled = 1
    for plane in planes:
        np.bitwise_and(masks[:num_filled], plane, out=masks[num_filled : 2 * num_filled])
        masks[:num_filled] ^= masks[num_filled : 2 * num_filled]
        num_filled *= 2


def _nth_bit(lanes: np.ndarray, n: np.ndarray) -> np.ndarray:
    """Find in each lane the set bit that has `n` set bits below it: first its byte, then by a table (Vigna, 2008)."""
    n = n.view(np.uint64)
    totals = np.bitwise_count(lanes.view(np.uint8)).view(np.uint64) * _ONES  # of each byte and those below it
    is_below = ((n * _ONES | _TOPS) - totals) & _TOPS
    place = np.bitwise_count(is_below).astype(np.uint64) << 3
    left = n - (totals << 8 >> place & 255)
    return (place + _NTH_IN_BYTE.take(((lanes >> place & 255) << 3 | left).view(np.int64))).view(np.int64)
