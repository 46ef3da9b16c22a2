"""A pool of confined processes that have imported a founder's bundle.

A process serves one lease at a time, in its main thread. So code need not be thread-safe, `signal.alarm` works, and a
process that hangs is ended without harm to other leases. Episodes leave state in a process, and lease that one for each
round: most of their time goes to sampling, so one process serves many.

The pool grows while callers wait and the machine has room. Quick code therefore keeps one process, code that computes gets
about one for each core, and code that waits for a judge gets as many as the owner allows.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import psutil

from p2prl.errors import P2prlError
from p2prl.founder_code.child import RewardProcess, Usage

GROW_AFTER_S = 0.25
RETRY_GROWTH_S = 60.0  # after a further process failed to start
WATCH_S = 0.05  # at least, between two looks at the programs and temporary files of busy processes
WATCH_SHARE = 0.05  # of a core, at most


class ProcessGone(P2prlError):
    def __init__(self) -> None:
        super().__init__("the reward process that held these episodes has ended")


def has_room(usages: Sequence[Usage], memory_bytes: int, free_bytes: int, num_cores: int) -> bool:
    """Whether one more process like these fits into the pool's memory and half of the free one, and would get a core."""
    sizes = [usage.memory_bytes for usage in usages]
    fits = max(sizes, default=0) <= min(memory_bytes - sum(sizes), free_bytes // 2)
    return fits and sum(usage.num_running for usage in usages) < max(2, num_cores)


class Pool:
    """`spawn` returns a started process. `memory_bytes` is for all of them together."""

    def __init__(self, spawn: Callable[[], Awaitable[RewardProcess]], max_size: int, memory_bytes: int) -> None:
        self._spawn = spawn
        self._max_size = max_size
        self._memory_bytes = memory_bytes
        self._children: list[RewardProcess] = []
        self._idle: list[RewardProcess] = []
        self._waiters: dict[
            asyncio.Future[RewardProcess], RewardProcess | None
        ] = {}  # in order, with the process that each needs
        self._growth: asyncio.Task | None = None
        self._retry_growth_at = 0.0
        self._watching: asyncio.Task | None = None
        self._watch_s = WATCH_S

    @property
    def num_slots(self) -> int:
        """How many leases to ask for at once: one for each process, and one more that makes the pool grow."""
        return min(self._max_size, len(self._children) + 1)

    @property
    def cpu_s(self) -> float:
        return sum(child.cpu_s for child in self._children)

    @contextlib.asynccontextmanager
    async def lease(self, wanted: RewardProcess | None = None) -> AsyncIterator[RewardProcess]:
        """Give a process for exclusive use.

        Raises ProcessGone if the `wanted` one has ended, and what `spawn` raises if the pool has no process at all.
        """
        child = await self._acquire(wanted)
        if self._watching is None or self._watching.done():
            self._watching = asyncio.create_task(self._watch(), name="watch reward processes")
        try:
            yield child
            if len(self._children) > 1 and sum(map(_resident_bytes, self._children)) > self._memory_bytes:
                await child.stop(0.0)
        except BaseException:  # a cancellation too: the process may still be at work
            await child.stop(0.0)
            raise
        finally:
            self._release(child)

    async def stop(self) -> None:
        for task in filter(None, (self._growth, self._watching)):
            task.cancel()
            await asyncio.wait([task])
        self._fail_waiters(P2prlError("the reward processes were stopped"))
        await asyncio.gather(*(child.stop() for child in self._children))

    async def _acquire(self, wanted: RewardProcess | None) -> RewardProcess:
        for child in [child for child in self._idle if wanted in (None, child)]:  # the longest idle first
            self._idle.remove(child)
            if child.alive:
                return child
            self._children.remove(child)
        if wanted is not None and not wanted.alive:
            raise ProcessGone
        waiter: asyncio.Future[RewardProcess] = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = wanted
        if self._growth is None or self._growth.done():
            self._growth = asyncio.create_task(self._grow(), name="start reward processes")
        try:
            return await asyncio.shield(waiter)
        except asyncio.CancelledError:
            if not waiter.done():
                del self._waiters[waiter]
            elif waiter.exception() is None:
                self._release(waiter.result())
            raise

    def _release(self, child: RewardProcess) -> None:
        if not child.alive:
            self._children.remove(child)
            self._fail_waiters(ProcessGone(), child)
        elif waiter := next((waiter for waiter, wanted in self._waiters.items() if wanted in (None, child)), None):
            del self._waiters[waiter]
            waiter.set_result(child)
        else:
            self._idle.append(child)

    async def _grow(self) -> None:
        """Start processes, one at a time, for as long as callers wait."""
        while self._waiters:
            if self._children:
                await asyncio.sleep(GROW_AFTER_S)
                if not self._waiters or self._idle or not self._may_grow():
                    continue
            try:
                child = await self._spawn()
            except Exception as error:  # noqa: BLE001  # the callers raise it
                self._retry_growth_at = asyncio.get_running_loop().time() + RETRY_GROWTH_S
                if not self._children:
                    self._fail_waiters(error)
            else:
                self._children.append(child)
                self._release(child)

    async def _watch(self) -> None:
        """While any process is leased, end one whose programs and files take the pool over its memory."""
        while True:
            await asyncio.sleep(self._watch_s)
            usages = await asyncio.to_thread(self._measure, list(self._children))
            if sum(usage.memory_bytes for usage in usages.values()) > self._memory_bytes:
                largest = max(usages, key=lambda child: usages[child].outside_bytes)
                if usages[largest].outside_bytes:  # a process has a limit of its own
                    largest.is_over_limit = True
                    await largest.stop(0.0)
            if len(self._idle) == len(self._children):
                return

    def _measure(self, children: Sequence[RewardProcess]) -> dict[RewardProcess, Usage]:
        began_s = time.thread_time()
        usages = {child: child.usage() for child in children}
        self._watch_s = max(WATCH_S, (time.thread_time() - began_s) / WATCH_SHARE)
        return usages

    def _may_grow(self) -> bool:
        if len(self._children) >= self._max_size or asyncio.get_running_loop().time() < self._retry_growth_at:
            return False
        num_cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
        usages = [child.usage() for child in self._children]
        return has_room(usages, self._memory_bytes, psutil.virtual_memory().available, num_cores)

    def _fail_waiters(self, error: Exception, only_for: RewardProcess | None = None) -> None:
        for waiter in [waiter for waiter, wanted in self._waiters.items() if only_for in (None, wanted)]:
            del self._waiters[waiter]
            waiter.set_exception(error)


def _resident_bytes(child: RewardProcess) -> int:
    try:
        return psutil.Process(child.pid).memory_info().rss if child.pid else 0
    except psutil.Error:  # it has just ended
        return 0
