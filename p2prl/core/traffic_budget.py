"""A home's traffic by calendar day, and what its owner's limits leave of it.

The count lives in a file, to which the running node, its start and the start's child processes all add. So a download that
was interrupted, or that a child made, counts like any other traffic.
"""

import contextlib
import math
import threading
import time
from collections.abc import Callable, Iterator
from datetime import date
from pathlib import Path

import msgspec
from filelock import FileLock

from p2prl.config.limits import Limits
from p2prl.config.units import parse_bytes
from p2prl.core.pause import read_limits
from p2prl.errors import ConfigError, StoreError, TrafficUsedUp
from p2prl.runtime.paths import Home, replace_file

KEPT_DAYS = 62
POLL_S = 1.0
MARGIN = 1.1  # A suggested limit leaves this much room for what a download needs beside its files.


class TrafficBudget:
    def __init__(self, home: Home, unix: Callable[[], float] = time.time) -> None:
        self._home = home
        self._unix = unix
        self._saved = self._read()
        self._unsaved: dict[str, int] = {}
        self._lock = threading.RLock()
        self._counters: list[Callable[[], None]] = []

    def add(self, num_bytes: int) -> None:
        with self._lock:
            today = self._day()
            self._unsaved[today] = self._unsaved.get(today, 0) + num_bytes

    def day_bytes(self, ago_s: float = 0.0) -> int:
        return self._sum(self._day(ago_s))

    def month_bytes(self) -> int:
        return self._sum(self._day()[: len("YYYY-MM")])

    def save(self) -> None:
        """Add our count to the file, and take over what other processes have added. A full disk only delays that."""
        file = self._home.traffic_file
        with self._lock, contextlib.suppress(StoreError, OSError), FileLock(file.with_suffix(".lock")):
            days = self._read()
            for day, num_bytes in self._unsaved.items():
                days[day] = days.get(day, 0) + num_bytes
            if any(self._unsaved.values()):
                replace_file(file, msgspec.json.encode(dict(sorted(days.items())[-KEPT_DAYS:])))
            self._saved = days
            self._unsaved = {}

    @contextlib.contextmanager
    def counting(self, measure: Callable[[], int]) -> Iterator[None]:
        """Count the growth of `measure` within the block. It is saved each second, since the process may be killed."""
        counted = measure()
        has_ended = threading.Event()

        def count() -> None:
            nonlocal counted
            with self._lock:
                growth = max(0, measure() - counted)
                counted += growth
                self.add(growth)
                self.save()

        def keep_counting() -> None:
            while not has_ended.wait(POLL_S):
                count()

        self._counters.append(count)
        threading.Thread(target=keep_counting, name="count traffic", daemon=True).start()
        try:
            yield
        finally:
            has_ended.set()
            self._counters.remove(count)
            count()

    def left_bytes(self) -> float:
        """Return what the limits allow from now on, which is infinite without any. Raises ConfigError."""
        return min((max(0, parse_bytes(limit) - used) for _, limit, used in self._periods()), default=math.inf)

    def max_bytes(self) -> float:
        """Return what the limits allow on a day on which nothing has been used. Raises ConfigError."""
        return min((parse_bytes(limit) for _, limit, _ in self._periods()), default=math.inf)

    def require(self, what: str, num_bytes: int) -> None:
        """Refuse a download that the limits leave no room for.

        Raises TrafficUsedUp if a later day has room for it, and ConfigError if none has.
        """
        short = [
            (period, limit, used) for period, limit, used in self._periods() if used + num_bytes > parse_bytes(limit)
        ]
        if not num_bytes or not short:
            return
        options = (f"--{period}-traffic {math.ceil(MARGIN * (used + num_bytes) / 1e6)}MB" for period, _, used in short)
        remedy = f"{self._home.command} limits {' '.join(options)}"
        need = f"{what} is a download of {num_bytes / 1e6:,.1f} MB"
        for period, limit, _ in short:
            if num_bytes > parse_bytes(limit):
                raise ConfigError(
                    f"{need}, which is more than your {period} traffic limit of {limit}. "
                    f"Raise the limit until it has arrived, and start again: {remedy}"
                )
        period, limit, used = short[0]
        left = max(0, parse_bytes(limit) - used)
        raise TrafficUsedUp(
            f"{need}, and {left / 1e6:,.1f} MB are left of your {period} traffic limit of {limit}. "
            f"To get it now: {remedy}"
        )

    def terms(self) -> tuple[str, Limits]:
        """Return the date and the limits. A download that had no room gets some only after one of them has changed."""
        return self._day(), read_limits(self._home.limits_file)

    def _periods(self) -> list[tuple[str, str, int]]:
        """Return each period that has a limit, with that limit and the bytes that are used."""
        for count in self._counters:
            count()
        self.save()
        limits = read_limits(self._home.limits_file)
        periods = (
            ("monthly", limits.monthly_traffic, self.month_bytes()),
            ("daily", limits.daily_traffic, self.day_bytes()),
        )
        return [(period, limit, used) for period, limit, used in periods if limit]

    def _day(self, ago_s: float = 0.0) -> str:
        return date.fromtimestamp(self._unix() - ago_s).isoformat()

    def _sum(self, prefix: str) -> int:
        with self._lock:
            return sum(count for day, count in (*self._saved.items(), *self._unsaved.items()) if day.startswith(prefix))

    def _read(self) -> dict[str, int]:
        try:
            return msgspec.json.decode(self._home.traffic_file.read_bytes(), type=dict[str, int])
        except OSError, msgspec.MsgspecError:  # There is none yet, or it is damaged, and the count begins anew.
            return {}


def bytes_in(folder: Path, pattern: str = "**/blobs/*") -> int:
    """Return the size of some files below a folder. The default is what a cache of huggingface_hub has downloaded."""
    total = 0
    with contextlib.suppress(OSError):  # A temporary folder may go away meanwhile.
        for path in folder.glob(pattern):
            with contextlib.suppress(OSError):  # A finished file is renamed.
                total += path.stat().st_size if path.is_file() else 0
    return total
