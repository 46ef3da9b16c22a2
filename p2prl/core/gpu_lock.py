"""A lock on the GPU that a node's engine and trainer share.

The engine has the GPU as a rule, and leaves it for each optimiser step. Its completions in progress wait, and go on
afterwards.

The learner gets the GPU only when the engine's memory there is free, also after a failure of the engine.
"""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


class GpuLock:
    """`shared`: whether there is such a GPU; else nobody waits."""

    def __init__(self, shared: bool = False) -> None:
        self.shared = shared
        self.asked = asyncio.Event()  # the learner waits for its turn
        self._gpu = asyncio.Lock()  # its waiters come in their order
        self._engine_has_it = False

    @asynccontextmanager
    async def learn(self) -> AsyncIterator[None]:
        """Hold the GPU for an optimiser step."""
        if not self.shared:
            yield
            return
        self.asked.set()
        async with self._gpu:
            yield

    @asynccontextmanager
    async def generate(self) -> AsyncIterator[None]:
        """Hold the GPU for an engine, from before its start until it has ended."""
        if not self.shared:
            yield
            return
        await self._take()
        try:
            yield
        finally:
            if self._engine_has_it:
                self.leave()

    async def give_way(self) -> None:
        """Let the learner in, once the engine has left the GPU; return when the engine may come back."""
        self.leave()
        await self._take()

    async def _take(self) -> None:
        await self._gpu.acquire()
        self._engine_has_it = True

    def leave(self) -> None:
        """Give the GPU up until the end of `generate`, as an engine on the CPU does."""
        self._engine_has_it = False
        self.asked.clear()
        self._gpu.release()
