"""How a measuring child runs: one coroutine until it returns, or until the benchmark is gone.

In: `python -m MODULE FD FOLDER`; FD is the read end of the benchmark's pipe, FOLDER holds a plan. Out: one JSON line on
stdout, with the result or when the child is ready to serve; progress on stderr.

The coroutine is cancelled at SIGTERM, at SIGINT and when FD closes, so that its `finally` leaves no p2pd behind.
"""

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import msgspec

from benchmarks.harness.processes import PLAN

INTERRUPTED = 130


def run(measure: Callable[[Path], Awaitable[Any]]) -> int:
    """The `main` of a measuring child; returns its exit code."""
    return asyncio.run(_run(measure, int(sys.argv[1]), Path(sys.argv[2])))


async def _run(measure: Callable[[Path], Awaitable[Any]], pipe: int, folder: Path) -> int:
    loop = asyncio.get_running_loop()
    task = asyncio.ensure_future(measure(folder))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, task.cancel)
    loop.add_reader(pipe, task.cancel)  # readable: its other end is closed
    try:
        result = await task
    except asyncio.CancelledError:
        return INTERRUPTED
    finally:
        loop.remove_reader(pipe)
    reply(result)
    return 0


def reply(value: object) -> None:
    print(msgspec.json.encode(value).decode(), flush=True)


async def serve_until_end(ready: object) -> None:
    """Tell the benchmark that this child is ready, then wait to be cancelled."""
    reply(ready)
    await asyncio.Event().wait()


def read_plan[Plan](folder: Path, kind: type[Plan]) -> Plan:
    return msgspec.json.decode((folder / PLAN).read_bytes(), type=kind)


def say(text: str) -> None:
    print(text, file=sys.stderr, flush=True)
