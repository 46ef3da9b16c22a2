"""Let several real nodes take turns on one core, so that each has an equal machine of its own."""

import contextlib
import os
import signal
import threading
import time
from collections.abc import Iterator, Sequence

import psutil

TURN_S = 0.1  # for which one machine has the core
NUM_ROUNDS = 5  # of turns, after which new processes are looked for


@contextlib.contextmanager
def on_core(core: int) -> Iterator[None]:
    """Processes that start within the block stay on this core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextlib.contextmanager
def taking_turns(num_machines: int) -> Iterator[list[int]]:
    """Yield a list for the pids of daemons. Each then runs, with its descendants, only in one of `num_machines` turns."""
    daemons: list[int] = []
    has_ended = threading.Event()

    def take_turns() -> None:
        while not has_ended.is_set():
            machines = [*map(_processes_of, daemons)]
            _run_rounds(machines + [[]] * (num_machines - len(machines)))

    thread = threading.Thread(target=take_turns)
    thread.start()
    try:
        yield daemons
    finally:
        has_ended.set()
        thread.join()


def _processes_of(pid: int) -> list[psutil.Process]:
    try:
        daemon = psutil.Process(pid)
        return [daemon, *daemon.children(recursive=True)]
    except psutil.NoSuchProcess:
        return []


def _run_rounds(machines: list[list[psutil.Process]]) -> None:
    everyone = [process for machine in machines for process in machine]
    try:
        _send(everyone, signal.SIGSTOP)
        for machine in machines * NUM_ROUNDS:
            _send(machine, signal.SIGCONT)
            time.sleep(TURN_S)
            _send(machine, signal.SIGSTOP)
    finally:
        _send(everyone, signal.SIGCONT)


def _send(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)
