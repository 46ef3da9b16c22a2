"""Go through a data set's rows without replacement, among workers that don't know of each other. Pure.

Each worker has its own random order of the rows, and a group's counter is its place in that order. So one worker repeats no
row within an epoch. With each version, the leader publishes which rows the current pass has visited, and a worker whose next
row is among those gets a random open one. The prompt still follows from worker, version and counter, so every peer can
check it. Two workers can draw the same row while both groups are in flight.

A pass covers one block of rows, which keeps the table small. The rows are cut into slots of neighbours, and a block has a
random row of each slot, so that it is a fair sample of a sorted file. A small data set is a single block.

Invariants: any bytes are a valid table, and rows that can never be trained on can't stall a run.
"""

import math
import struct
from collections.abc import Collection
from functools import cached_property, lru_cache
from statistics import fmean

import numpy
from blake3 import blake3

from p2prl.recipe import Recipe
from p2prl.records import MAX_ROW_TABLE_BYTES, Group

_HEADER = struct.Struct("<QQB")  # the pass's number, its first version, and its count of repeats
MAX_SLOTS = 8 * (MAX_ROW_TABLE_BYTES - _HEADER.size)
STEPS_PER_BLOCK = 256  # so that few groups in flight have the same row
# One counter in so many keeps its row even if that was visited. Otherwise no group would arrive once all open rows are
# too long for the model.
UNCONDITIONAL_ONE_IN = 16
MAX_REPEATS = 8  # a pass ends when its latest groups had so many more visited rows than open ones


class RowOrder:
    """The state of the current pass under one version, from the table in its manifest."""

    def __init__(self, recipe: Recipe, num_rows: int, table: bytes = b"") -> None:
        self._num_rows = num_rows
        self._batch_size = recipe.learner.groups_per_step
        self._num_blocks = math.ceil(num_rows / min(MAX_SLOTS, STEPS_PER_BLOCK * self._batch_size))
        self._num_slots = math.ceil(num_rows / self._num_blocks)
        start = recipe.start.step  # a successor goes on with the block after its parent's
        num_trained = (start + recipe.parent.saved_steps) * self._batch_size
        first = self._new_pass(math.ceil(num_trained / self._num_slots), start)
        self._table = table if len(table) == len(first) else first
        self._number, self._first_step, self._num_repeats = _HEADER.unpack_from(self._table)

    def row(self, worker: str, counter: int) -> int:
        """Return the row of a worker's group."""
        stride = _random("stride", worker) % self._num_slots
        while math.gcd(stride, self._num_slots) > 1:
            stride += 1
        slot = _shuffled(self._num_slots)[(_random("start", worker) + stride * counter) % self._num_slots]
        number, is_conditional = divmod(_random("open", worker, counter), UNCONDITIONAL_ONE_IN)
        if self._visited[slot] and is_conditional and len(open_slots := numpy.flatnonzero(~self._visited)):
            slot = int(open_slots[number % len(open_slots)])
        first = slot * self._num_blocks
        return first + (self._number + _random("block", slot)) % min(self._num_blocks, self._num_rows - first)

    def after(self, groups: Collection[Group], step: int, unscored: Collection[int] = ()) -> bytes:
        """Return the table of version `step`, which has these groups. `unscored` are rows that got no reward."""
        visited = self._visited.copy()
        visited[[self._slot_of(row) for row in unscored]] = True
        num_repeats = self._num_repeats
        for group in groups:
            if group.versions[0].step >= self._first_step:  # the others were the last groups of an earlier pass
                slot = self._slot_of(group.prompt_index)
                num_repeats = num_repeats + 1 if visited[slot] else max(0, num_repeats - 1)
                visited[slot] = True
        # The last open rows are in flight already. Waiting for them would make all workers draw them again.
        mean_age = fmean(step - group.versions[0].step for group in groups)
        num_in_flight = max(self._batch_size, len(groups)) * (1 + mean_age)
        if num_repeats >= MAX_REPEATS or numpy.count_nonzero(~visited) <= num_in_flight:
            return self._new_pass(self._number + 1, step)
        return _HEADER.pack(self._number, min(self._first_step, step), num_repeats) + numpy.packbits(visited).tobytes()

    @cached_property
    def _visited(self) -> numpy.ndarray:
        bits = numpy.frombuffer(self._table, numpy.uint8, offset=_HEADER.size)
        return numpy.unpackbits(bits, count=self._num_slots).astype(bool)

    def _slot_of(self, row: int) -> int:
        return row % self._num_rows // self._num_blocks

    def _new_pass(self, number: int, step: int) -> bytes:
        return _HEADER.pack(number % self._num_blocks, step, 0) + bytes(math.ceil(self._num_slots / 8))


@lru_cache(maxsize=2)
def _shuffled(num: int) -> list[int]:
    return sorted(range(num), key=lambda slot: _random("order", slot))


def _random(*names: str | int) -> int:
    """Return a number that is the same on every machine."""
    return int.from_bytes(blake3(" ".join(map(str, ("p2prl rows 1", *names))).encode()).digest(length=16))
