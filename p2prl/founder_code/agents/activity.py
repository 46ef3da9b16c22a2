"""Track the tasks, threads and programs of each episode, limit its time, and end them. Only the reward process uses this.

All `async` agents share one event loop, since their clients keep connections in it. Time is therefore counted in ticks: a
tick during which one agent blocks that loop counts for that agent alone.
"""

import asyncio
import ctypes
import signal
import threading
import time
from collections.abc import Callable, Coroutine, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import Context, ContextVar
from functools import partial
from typing import Any

from p2prl.founder_code.calling import attempt
from p2prl.founder_code.programs import own_programs

TICK_S = 0.1
POLL_S = 0.002
STACK_BYTES = 2 * 2**20  # each plain agent has a thread, whose stack counts against `reward.memory`
_TICK = signal.SIGUSR2  # graders such as math_verify need SIGALRM for themselves
_current = ContextVar["Activity | None"]("activity", default=None)


class Interrupted(BaseException):
    """Not an Exception, which an agent's own retry loop would catch."""


class Activity:
    """Whatever runs for one episode."""

    def __init__(self) -> None:
        self.tasks = set[asyncio.Task]()
        self.threads = set[threading.Thread]()
        self.remaining_s = float("inf")
        self.kill_programs: Callable[[], None] = lambda: None

    def is_alive(self) -> bool:
        return bool(self.tasks or self.threads)

    def start(self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, None]) -> None:
        def begin() -> None:
            _current.set(self)
            with own_programs() as self.kill_programs:  # the task keeps a copy of this context
                self.tasks.add(loop.create_task(work))

        Context().run(begin)

    def cancel(self) -> None:
        self.kill_programs()
        for task in self.tasks:
            task.cancel()

    def interrupt_threads(self) -> None:
        """A thread that waits in a system call notices this only afterwards."""
        for thread in list(self.threads):
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident or 0), ctypes.py_object(Interrupted))


class Scheduler:
    """Runs the event loop for activities. Make one, in the main thread."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.loop = loop
        self._is_busy: Mapping[Activity, Callable[[], bool]] = {}
        self._is_running = threading.Event()
        threading.stack_size(STACK_BYTES)
        loop.set_task_factory(_owned_task)
        loop.set_default_executor(_OwnedThreads())
        signal.signal(_TICK, self._count_tick)
        threading.Thread(target=self._send_ticks, args=(threading.get_ident(),), daemon=True).start()

    def run(self, is_busy: Mapping[Activity, Callable[[], bool]]) -> None:
        """Return when each of these activities is no longer busy, or has used up its `remaining_s`."""
        self._is_busy = is_busy
        self._is_running.set()
        while self._waited_for():
            timer = self.loop.call_later(POLL_S, self.loop.stop)
            attempt(self.loop.run_forever)  # a task's exit() also leaves the loop
            timer.cancel()
        self._is_running.clear()
        self._is_busy = {}

    def _waited_for(self) -> list[Activity]:
        return [activity for activity, is_busy in self._is_busy.items() if activity.remaining_s > 0 and is_busy()]

    def _send_ticks(self, main_thread: int) -> None:
        while self._is_running.wait():
            time.sleep(TICK_S)
            signal.pthread_kill(main_thread, _TICK)

    def _count_tick(self, *args: object) -> None:
        blocking = _current.get()
        for activity in [blocking] if blocking else self._waited_for():
            activity.remaining_s -= TICK_S
        if blocking and blocking.remaining_s <= 0:
            blocking.kill_programs()  # first, since the agent may wait for them as it cleans up
            raise Interrupted


def _owned_task(loop: asyncio.AbstractEventLoop, work: Any, **options: Any) -> asyncio.Task:
    task = asyncio.Task(work, loop=loop, **options)
    if activity := _current.get():
        activity.tasks.add(task)
        task.add_done_callback(activity.tasks.discard, context=Context())
    return task


class _OwnedThreads(ThreadPoolExecutor):
    """Gives each call a new thread, so that none waits in a queue, and an interruption meets no later call."""

    def submit(self, function: Callable[..., Any], /, *args: Any, **options: Any) -> Future:
        threads = (_current.get() or Activity()).threads
        future = Future[Any]()
        future.set_running_or_notify_cancel()

        def work() -> None:
            threads.add(threading.current_thread())
            try:
                future.set_result(function(*args, **options))
            except StopIteration as error:  # asyncio can't pass it on
                future.set_exception(RuntimeError(repr(error)).with_traceback(error.__traceback__))
            except BaseException as error:  # noqa: BLE001  # the caller raises it
                future.set_exception(error)
            finally:
                threads.discard(threading.current_thread())

        threading.Thread(target=partial(attempt, work), daemon=True).start()
        return future
