"""An event loop with virtual time, on which a single node can be suspended like a laptop.

Time jumps to the next timer whenever nothing is ready, and timers with equal times fire in the order of their creation, so a
run depends on nothing but its program. Callbacks belong to the node whose `context_of` they inherited.
"""

# pyright: reportAttributeAccessIssue=false

import asyncio
import contextvars
import heapq
import itertools
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

RESOLUTION_S = 1e-6
NODE = contextvars.ContextVar("node", default="")

Timer = tuple[float, int, asyncio.TimerHandle]


def context_of(node: str) -> contextvars.Context:
    context = contextvars.Context()
    context.run(NODE.set, node)
    return context


def is_asleep(node: str) -> bool:
    loop = asyncio.get_running_loop()
    return isinstance(loop, VirtualLoop) and node in loop._asleep


def release(context: contextvars.Context) -> None:
    """Let one task of a suspended node run, so that it can be cancelled."""
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    ready = loop._asleep[context[NODE]][1]
    context.run(NODE.set, "")
    loop._ready.extend(handle for handle in ready if handle._context is context)
    ready[:] = [handle for handle in ready if handle._context is not context]


class Inline(ThreadPoolExecutor):
    """Runs at once what the loops give to a thread: a thread knows nothing of virtual time."""

    def submit(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future: Future[Any] = Future()
        future.set_result(fn(*args, **kwargs))  # what it raises goes to the caller all the same
        return future


class VirtualLoop(asyncio.BaseEventLoop):
    def __init__(self) -> None:
        super().__init__()
        self.set_default_executor(Inline())
        self._now = 0.0
        self._timers: list[Timer] = []
        self._numbers = itertools.count()
        self._asleep: dict[str, tuple[float, list[asyncio.Handle], list[Timer]]] = {}  # since when, and what came due

    def time(self) -> float:
        return self._now

    def call_at(self, when: float, callback: Callable[..., object], *args: Any, context: Any = None) -> Any:
        handle = asyncio.TimerHandle(when, callback, args, self, context)
        heapq.heappush(self._timers, (when, next(self._numbers), handle))
        return handle

    def suspend(self, node: str) -> None:
        """Stop the node's callbacks and timers until `resume`."""
        self._asleep.setdefault(node, (self._now, [], []))

    def resume(self, node: str) -> float:
        """Let the node go on where it stopped, and return the seconds that it slept."""
        since, ready, due = self._asleep.pop(node)
        slept_s = self._now - since
        self._timers = [
            (when + slept_s * (handle._context.get(NODE) == node), number, handle)
            for when, number, handle in (*self._timers, *due)
        ]
        heapq.heapify(self._timers)
        self._ready.extend(ready)
        return slept_s

    async def shutdown_default_executor(self, timeout: float | None = None) -> None:
        """Shut down in this thread. asyncio would start another, which a loop in virtual time cannot wait for."""
        if self._default_executor is not None:
            self._default_executor.shutdown()

    def _run_once(self) -> None:
        ready = self._ready
        if not ready and not self._stopping:
            self._advance()
        while self._timers and self._timers[0][0] <= self._now:
            timer = heapq.heappop(self._timers)
            if asleep := self._asleep and self._asleep.get(timer[2]._context.get(NODE)):
                asleep[2].append(timer)
            else:
                ready.append(timer[2])
        for _ in range(len(ready)):
            handle = ready.popleft()
            if asleep := self._asleep and self._asleep.get(handle._context.get(NODE)):
                asleep[1].append(handle)
            elif not handle._cancelled:
                handle._run()

    def _advance(self) -> None:
        timers = self._timers
        while timers and timers[0][2]._cancelled:
            heapq.heappop(timers)
        if not timers:
            raise RuntimeError("every task waits, and no timer is set")
        self._now = max(timers[0][0], self._now + RESOLUTION_S)  # a loop of ever shorter waits must end

    def _write_to_self(self) -> None:
        """There is no other thread to wake this one."""
