"""Note the programs that a call of a tool starts, so that they can end with it. Only the reward process uses this."""

import contextlib
import functools
import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from multiprocessing.process import BaseProcess
from typing import Any

import psutil

_started = ContextVar[list[Any] | None]("started", default=None)  # by the call in progress
_GROUP_OPTIONS = ("preexec_fn", "start_new_session", "process_group")


def watch_programs() -> None:
    """Wrap the standard library's ways to start one. Call it once."""
    start_program = subprocess.Popen.__init__
    start_process = BaseProcess.start

    @functools.wraps(start_program)
    def noted_program(program: Any, *args: Any, **options: Any) -> None:
        if _started.get() is not None and not any(map(options.get, _GROUP_OPTIONS)):
            options["process_group"] = 0  # which those that it starts belong to as well
        start_program(program, *args, **options)
        _note(program)

    def noted_process(self: BaseProcess) -> None:
        start_process(self)
        _note(self)

    subprocess.Popen.__init__ = noted_program  # pyright: ignore[reportAttributeAccessIssue]
    BaseProcess.start = noted_process


def _note(program: Any) -> None:
    if (started := _started.get()) is not None:
        started.append(program)


@contextlib.contextmanager
def own_programs() -> Iterator[Callable[[], None]]:
    """Give a function that kills the programs which were started within the block."""
    started: list[Any] = []

    def kill() -> None:
        for program in started:
            if getattr(program, "returncode", None) is not None and psutil.pid_exists(program.pid):
                continue  # it has ended, and its id is now another program's
            with contextlib.suppress(OSError, ValueError):  # it has no group, or was closed
                os.killpg(program.pid, signal.SIGKILL)
            with contextlib.suppress(OSError, ValueError):
                program.kill()

    token = _started.set(started)
    try:
        yield kill
    finally:
        _started.reset(token)
