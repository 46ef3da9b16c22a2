"""Injectable clocks: `monotonic` seconds for decisions, `unix` seconds for timestamps that people and peers read.

The daemon uses `SystemClock`. With `LoopClock` both follow the event loop's time, so that the simulator runs hours in
seconds and gives the same trace for the same seed.
"""

import asyncio
import time
from datetime import UTC, datetime
from typing import Protocol


class Clock(Protocol):
    def monotonic(self) -> float: ...

    def unix(self) -> float: ...


class SystemClock:
    def monotonic(self) -> float:
        return time.monotonic()

    def unix(self) -> float:
        return time.time()


class LoopClock:
    """`start` is the unix time at event-loop time 0."""

    def __init__(self, start: float = 1_790_000_000.0) -> None:
        self._start = start

    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()

    def unix(self) -> float:
        return self._start + self.monotonic()


def utc_date(unix: float) -> str:
    """Return the date of a time in UTC, like 2026-12-17."""
    return datetime.fromtimestamp(min(unix, 2.5e11), UTC).strftime("%Y-%m-%d")  # datetime ends with the year 9999
