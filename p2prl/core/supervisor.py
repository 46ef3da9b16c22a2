"""Runs a node's background loops, shuts them down in order, and measures event loop lag.

A loop that raises any exception is restarted with exponential backoff, and the status shows its last error.
"""

import asyncio
import traceback
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from typing import Any

import msgspec

from p2prl.errors import P2prlError
from p2prl.runtime.backoff import backoff_s
from p2prl.runtime.clock import Clock
from p2prl.telemetry.node_log import NodeLog

FIRST_PAUSE_S = 1.0
LONGEST_PAUSE_S = 60.0
STEADY_S = 120.0  # a loop that ran this long resets its backoff
RECOVERY_S = 2.0  # how much longer than last time a restarted loop must run to count as healthy
LAG_PERIOD_S = 0.1
CANCEL_AGAIN_S = 1.0
LAG_WINDOW = 300  # samples kept: half a minute


class LoopHealth(msgspec.Struct):
    ok: bool = True
    restarts: int = 0
    error: str = ""
    failed_at: float = 0.0  # unix seconds


class Supervisor:
    def __init__(self, clock: Clock, log: NodeLog) -> None:
        self._clock = clock
        self._log = log
        self._tasks: dict[str, asyncio.Task] = {}
        self.health: dict[str, LoopHealth] = {}
        self.lag_s = 0.0
        self.lags: deque[float] = deque(maxlen=LAG_WINDOW)

    def start(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        self.health[name] = LoopHealth()
        self._tasks[name] = asyncio.create_task(self._run_with_restarts(name, run), name=name)

    async def stop(self, name: str | None = None) -> None:
        """Cancel one loop, or all."""
        names = [name] if name else list(self._tasks)
        tasks = [self._tasks.pop(name) for name in names if name in self._tasks]
        await end_tasks(tasks)

    async def watch_lag(self, report: Callable[[float], None]) -> None:
        """Continuously report by how many seconds a short sleep overruns."""
        while True:
            before = self._clock.monotonic()
            await asyncio.sleep(LAG_PERIOD_S)
            lag_s = max(0.0, self._clock.monotonic() - before - LAG_PERIOD_S)
            self.lags.append(lag_s)
            report(lag_s)

    async def _run_with_restarts(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        num_failures = 0
        recovery = None
        while True:
            started = self._clock.monotonic()
            try:
                await run()
                error = "ended"
            except asyncio.CancelledError:
                raise
            except Exception as caught:  # noqa: BLE001  # the supervisor: whatever happened, the node goes on
                error = str(caught) if isinstance(caught, P2prlError) else f"{type(caught).__name__}: {caught}"
                self._log.error(f"loop {name} failed", why=error[:500])
                self._log.debug("traceback", exc=traceback.format_exc()[-4000:])
            lasted_s = self._clock.monotonic() - started
            num_failures = 1 if lasted_s > STEADY_S else num_failures + 1
            health = self.health[name]
            if recovery is not None:
                recovery.cancel()
            health.ok = False
            health.error = error[:500]
            health.restarts += 1
            health.failed_at = self._clock.unix()
            await asyncio.sleep(backoff_s(num_failures, FIRST_PAUSE_S, LONGEST_PAUSE_S))
            # A loop is healthy again only after it has run for longer than it did before its last failure.
            healthy_after_s = min(lasted_s, STEADY_S) + RECOVERY_S
            recovery = asyncio.get_running_loop().call_later(healthy_after_s, setattr, health, "ok", True)


async def run_all[T](work: Iterable[Coroutine[Any, Any, T]]) -> list[T]:
    """Run all at once. The first failure cancels the rest, and is raised as it is."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(each) for each in work]
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [task.result() for task in tasks]


async def end_tasks(tasks: Iterable[asyncio.Task]) -> None:
    """Cancel the tasks in order, and wait until they have ended.

    Cancellation is repeated, because a library may swallow one.
    """
    ending = dict.fromkeys(tasks)
    while ending:
        for task in ending:
            task.cancel()
        await asyncio.wait(ending, timeout=CANCEL_AGAIN_S)
        for task in [task for task in ending if task.done()]:
            del ending[task]
            if not task.cancelled():
                task.exception()  # mark it as read, or asyncio logs a warning
