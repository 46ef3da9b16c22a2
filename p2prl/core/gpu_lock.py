"""Mutual exclusion between a node's inference engine and its trainer, when both use the same GPU.

The engine normally holds the lock. Before an optimiser step the trainer sets `trainer_waiting`. The rollout loop then
offloads the engine and calls `yield_to_trainer`. Completions in progress are suspended, and resume after the step.

The trainer gets the lock only after the engine has freed its GPU memory, even if the engine failed.

With LoRA, both may keep a copy of the base model on the GPU. The engine decides that at each start, from the memory that is
free then. If the trainer crashes or runs out of memory beside such copies, both are given up.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, nullcontext, suppress

from p2prl.errors import P2prlError
from p2prl.runtime.children import ChildDied
from p2prl.runtime.failure import FailureKind, kind_of


async def _no_trainer(keeps_base: bool) -> None:
    """A node without a trainer has nothing to free."""


def _may_be_due_to_copies(error: P2prlError) -> bool:
    return isinstance(error, ChildDied) or kind_of(error) is not FailureKind.OTHER


class GpuLock:
    """`shared`: whether engine and trainer use the same GPU. If they don't, `learn` and `generate` never block.

    `kept_bytes` is the size of the trainer's copy of the base model, or 0 if the plan has no room for one. `on_fallback` gets
    the failure that ends the use of that copy on a node without an engine.
    """

    def __init__(
        self, shared: bool = False, kept_bytes: int = 0, on_fallback: Callable[[P2prlError], None] = lambda _: None
    ) -> None:
        self.shared = shared
        self.kept_bytes = kept_bytes
        self.may_keep_base = bool(kept_bytes) or not shared
        self.end_turn: Callable[[bool], Awaitable[None]] = _no_trainer  # The flag is `EndTurn.keeps_base`.
        self.trainer_waiting = asyncio.Event()  # set when the trainer requests the GPU
        self._on_fallback = on_fallback
        self._lock = asyncio.Lock()  # first in, first out, so the engine can't overtake a waiting trainer
        self._held_by_engine = False
        self._engine_has_base = False
        self._failure: P2prlError | None = None

    @asynccontextmanager
    async def learn(self) -> AsyncIterator[None]:
        """Hold the GPU for an optimiser step, and have the trainer free it afterwards."""
        if self.shared:
            self.trainer_waiting.set()
        async with self._lock if self.shared else nullcontext():
            keeps_base = self.may_keep_base and (self._engine_has_base if self.shared else bool(self.kept_bytes))
            try:
                yield
                if self.shared or keeps_base:
                    await self.end_turn(keeps_base)
            except Exception as error:
                if keeps_base and isinstance(error, P2prlError) and _may_be_due_to_copies(error):
                    self._give_up_base(error)
                with suppress(P2prlError):  # A trainer that has died holds no memory.
                    await self.end_turn(False)
                raise

    def _give_up_base(self, error: P2prlError) -> None:
        if self.shared:
            self._failure = error
        else:
            self.may_keep_base = False
            self._on_fallback(error)

    async def empty_trainer(self) -> None:
        """Have the trainer free its copy of the base model, while the engine holds the lock."""
        if self._held_by_engine:
            with suppress(P2prlError):
                await self.end_turn(False)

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
            self._engine_has_base = False
            if self._held_by_engine:
                self.release_engine()

    async def yield_to_trainer(self, *, has_base: bool = False) -> P2prlError | None:
        """Release the lock and reacquire it after the trainer's step. The engine must have freed its GPU memory.

        Returns a failure of the trainer, if the engine should give up its copy of the base model for that.
        """
        self._engine_has_base = has_base
        self._failure = None
        self.release_engine()
        await self._acquire_for_engine()
        return self._failure

    async def _acquire_for_engine(self) -> None:
        await self._lock.acquire()
        self._held_by_engine = True

    def release_engine(self) -> None:
        """Release the engine's hold on the lock. An engine that turns out to run on the CPU never reacquires it."""
        self._held_by_engine = False
        self.trainer_waiting.clear()
        self._lock.release()
