"""Find the changes between two states in a chunk (a run of 16-bit words), and apply them.

A state is a file of weights. A word's class is its exponent, and its rank is its index when the chunk is sorted by class.

A change is a gap to the last change of the same class (`delta_positions`), and a difference between two words in the
order of the numbers they stand for: nearly always one step up or down, but bit-exact whatever it is. Its sign is relative
to the weight's own, since weights that began at zero keep moving away from it.

Any 16-bit words can be coded: float32 states are pairs of them, an odd last byte is filled up.
"""

from typing import NamedTuple

import numpy as np

from p2prl.errors import BadRecord
from p2prl.versions.deltas.delta_positions import NUM_CLASSES, Classes, Scratch

_BLOCK = 2**17  # words compared at a time
_SIGN = np.uint16(0x8000)


class Changes(NamedTuple):
    """Changes of one chunk, class by class. `sizes` are absolute differences minus 1."""

    counts: np.ndarray  # [NUM_CLASSES]
    gaps: np.ndarray  # [N]
    sizes: np.ndarray  # [N]
    shrinks: np.ndarray  # [N] bool: towards zero

    @property
    def num_changes(self) -> int:
        return len(self.gaps)


def difference(parent: np.ndarray, child: np.ndarray, is_fp16: bool, scratch: Scratch) -> Changes:
    positions = _changed_positions(parent, child)
    if not len(positions):
        nothing = np.zeros(0, np.int64)
        return Changes(np.zeros(NUM_CLASSES, np.int64), nothing, nothing, nothing > 0)
    classes = Classes(parent, is_fp16, scratch)
    positions = positions.take(np.argsort(classes.of(positions), kind="stable"))
    old = parent.take(positions)
    return changes_of(classes.ranks(positions), classes.first_ranks[:-1], old, child.take(positions))


def changes_of(ranks: np.ndarray, first_ranks: np.ndarray, old: np.ndarray, new: np.ndarray) -> Changes:
    """Return the changes of words with these ranks, which rise. `first_ranks`: of each class."""
    ends = np.append(np.searchsorted(ranks, first_ranks[1:]), len(ranks))
    counts = np.diff(ends, prepend=0)
    before = np.empty_like(ranks)
    before[1:] = ranks[:-1]
    before[(ends - counts)[counts > 0]] = first_ranks[counts > 0] - 1
    steps = np.subtract(_ordered(new), _ordered(old), dtype=np.int32)
    shrinks = (steps < 0) != (old >= _SIGN)
    return Changes(counts, ranks - before - 1, np.abs(steps) - 1, shrinks)


def patch(words: np.ndarray, changes: Changes, is_fp16: bool, scratch: Scratch) -> None:
    """Turn the parent's words into the child's, in place. Raises BadRecord for impossible changes."""
    if not changes.num_changes:
        return
    classes = Classes(words, is_fp16, scratch)
    positions = classes.positions(_ranks(changes, classes.first_ranks))
    old = words.take(positions)
    signs = 1 - 2 * (changes.shrinks != (old >= _SIGN)).astype(np.int16)
    # A step out of range wraps around to a wrong word, which the state's hash reveals.
    steps = signs * (changes.sizes.astype(np.int16) + 1)
    words[positions] = _ordered(_ordered(old) + steps).view(np.uint16)


def _changed_positions(parent: np.ndarray, child: np.ndarray) -> np.ndarray:
    blocks = [
        begin + np.flatnonzero(parent[begin : begin + _BLOCK] != child[begin : begin + _BLOCK])
        for begin in range(0, len(parent), _BLOCK)
    ]
    return np.concatenate(blocks)


def _ranks(changes: Changes, first_ranks: np.ndarray) -> np.ndarray:
    """Sum up the gaps within each class."""
    counts = changes.counts
    sums = np.cumsum(changes.gaps + 1)
    ends = np.cumsum(counts)
    sums_before = np.concatenate(([0], sums))[ends - counts]
    ranks = sums + np.repeat(first_ranks[:-1] - 1 - sums_before, counts)
    lasts = counts > 0
    if (ranks[ends[lasts] - 1] >= first_ranks[1:][lasts]).any():
        raise BadRecord("a delta changes more weights of a kind than there are; fetch it from another peer")
    return ranks


def _ordered(words: np.ndarray) -> np.ndarray:
    """Map words to int16 in the order of the numbers they stand for. This is its own inverse."""
    signed = words.view(np.int16)
    return signed ^ (signed >> 15 & 0x7FFF)
