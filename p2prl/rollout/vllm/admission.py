"""Decide when a group is handed to vLLM, by the room in its KV cache.

vLLM allocates the cache as tokens arrive, so a group reserves room for the mean length of recent completions, until its last
one ends. If the cache overflows all the same, vLLM preempts the newest completions and resumes them later, with their tokens.
No completion is cut short or dropped, so an overflow costs only time.
"""

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from statistics import fmean
from typing import NamedTuple

NEWEST_WEIGHT = 1 / 8  # The newest group has this weight in the mean length.


class UsualLength:
    """A moving mean of the completions' lengths, as a share of their limit. It starts at the limit."""

    def __init__(self) -> None:
        self._share = 1.0

    def add(self, lengths: Sequence[int], max_new_tokens: int) -> None:
        """Count a whole group. Single completions would bias the mean, since the short ones end first."""
        self._share += NEWEST_WEIGHT * (fmean(lengths) / max_new_tokens - self._share)

    def of(self, max_new_tokens: int) -> int:
        return min(max_new_tokens, math.ceil(self._share * max_new_tokens))


class CacheLayout(NamedTuple):
    block: int
    state_tokens: int
    shares_prompts: bool  # Only plain attention is sure to keep all of a prompt's blocks for its other completions.

    def positions(self, num_prompt: int, num_completions: int, num_new_tokens: int) -> int:
        """Return the positions that a group needs, in whole blocks. Each completion runs the prompt's last token itself."""
        shared = (num_prompt - 1) // self.block if self.shares_prompts else 0
        own = -(-(num_prompt + num_new_tokens + self.state_tokens) // self.block) - shared
        return (shared + num_completions * own) * self.block


class Slot:
    """A running group's reservation. Call `started` when each of its completions gets its first token."""

    def __init__(self, num_completions: int, changed: Callable[[], None]) -> None:
        self.num_unstarted = num_completions
        self._changed = changed

    def started(self) -> None:
        self.num_unstarted -= 1
        self._changed()


class Slots:
    """Admission control for groups, by KV cache positions and by number of completions.

    No group starts during a weight update. An update waits until every running completion has its first token, so that all
    completions of a group start under the same version.
    """

    def __init__(self, num_positions: int, num_completions: int) -> None:
        self.num_positions = num_positions
        self.num_completions = num_completions
        self._free_positions = num_positions
        self._free_completions = num_completions
        self._queue: deque[object] = deque()
        self._working: dict[Slot, None] = {}
        self._num_pausing = 0
        self._changed = asyncio.Event()

    @asynccontextmanager
    async def take(self, num_positions: int, num_completions: int) -> AsyncIterator[Slot]:
        """Wait for room, in the order of the calls."""
        assert num_positions <= self.num_positions and num_completions <= self.num_completions, "it never fits"
        ticket = object()
        self._queue.append(ticket)
        try:
            await self._until(
                lambda: (
                    self._queue[0] is ticket
                    and not self._num_pausing
                    and self._free_positions >= num_positions
                    and self._free_completions >= num_completions
                )
            )
        finally:
            self._queue.remove(ticket)
            self._notify()
        slot = Slot(num_completions, self._notify)
        self._working[slot] = None
        self._free_positions -= num_positions
        self._free_completions -= num_completions
        try:
            yield slot
        finally:
            del self._working[slot]
            self._free_positions += num_positions
            self._free_completions += num_completions
            self._notify()

    @asynccontextmanager
    async def pause(self) -> AsyncIterator[None]:
        """Inside, no group begins, and each completion in flight has its first token."""
        self._num_pausing += 1
        try:
            await self._until(lambda: all(slot.num_unstarted == 0 for slot in self._working))
            yield
        finally:
            self._num_pausing -= 1
            self._notify()

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()

    async def _until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self._changed.wait()
