"""Mutual exclusion between a node's inference engine and its trainer, on a GPU that has no room for both.

The engine normally holds the lock. Before an optimiser step the trainer sets `trainer_waiting`. The rollout loop then
offloads the engine and calls `yield_to_trainer`. Completions in progress are suspended, and resume after the step.

The trainer gets the lock only after the engine has freed its GPU memory, even if the engine failed.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress

from p2prl.errors import P2prlError


async def _no_trainer() -> None:
    """A node without a trainer has nothing to free."""


class GpuLock:
    """`shared`: whether engine and trainer take turns. If they don't, `learn` and `generate` never block."""

    def __init__(self, shared: bool = False) -> None:
        self.shared = shared
        self.end_turn: Callable[[], Awaitable[None]] = _no_trainer
        self.trainer_waiting = asyncio.Event()  # set when the trainer requests the GPU
        self._lock = asyncio.Lock()  # first in, first out, so the engine can't overtake a waiting trainer
        self._held_by_engine = False

    @asynccontextmanager
    async def learn(self) -> AsyncIterator[None]:
        """Hold the GPU for an optimiser step, and have the trainer free it afterwards."""
        if not self.shared:
            yield
            return
        self.trainer_waiting.set()
        async with self._lock:
            try:
                yield
            except Exception:
                with suppress(P2prlError):  # A trainer that has died holds no memory.
                    await self.end_turn()
                raise
            await self.end_turn()

    @asynccontextmanager
    async def generate(self) -> AsyncIterator[None]:
        """Hold the GPU for the engine's lifetime, except while it yields to the trainer."""
        if not self.shared:
            yield
            return
        await self._acquire_for_engine()
        try:
            yield
        finally:
            if self._held_by_engine:
                self.release_engine()

    async def yield_to_trainer(self) -> None:
        """Release the lock and reacquire it after the trainer's step. The engine must have freed its GPU memory."""
        self.release_engine()
        await self._acquire_for_engine()

    async def _acquire_for_engine(self) -> None:
        await self._lock.acquire()
        self._held_by_engine = True

    def release_engine(self) -> None:
        """Release the engine's hold on the lock. An engine that turns out to run on the CPU never reacquires it."""
        self._held_by_engine = False
        self.trainer_waiting.clear()
        self._lock.release()
