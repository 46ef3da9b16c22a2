"""A node's reports: log lines, events for its page, notices of problems, faults of peers.

Invariant: a peer's fault is counted each time and logged once a minute.
"""

from collections.abc import Callable

import msgspec

from p2prl.errors import OverQuota, PeerError, Unreachable
from p2prl.network.faults import ORDINARY, Faults
from p2prl.runtime.clock import Clock
from p2prl.telemetry import logs
from p2prl.telemetry.events import EventBuffer

Write = Callable[[str, str, dict[str, object]], None]  # level, event, values


class Notice(msgspec.Struct, frozen=True):
    """A problem on this machine, shown by the status until it is cleared. `since` is unix seconds."""

    level: str
    message: str
    fix: str
    since: float


def write_line(level: str, event: str, values: dict[str, object]) -> None:
    getattr(logs.get("node"), level)(event, **values)


class NodeLog:
    def __init__(
        self, clock: Clock, events: EventBuffer, write: Write = write_line, as_typed: Callable[[str], str] = str
    ) -> None:
        """`as_typed` makes advised commands name this node's home and run, since a log outlasts the run."""
        self._clock = clock
        self._write_line = write
        self.as_typed = as_typed
        self.events = events
        self.faults = Faults()
        self.notices: dict[str, Notice] = {}

    def _write(self, level: str, event: str, values: dict[str, object]) -> None:
        advice = {"fix": self.as_typed(str(values["fix"]))} if "fix" in values else {}
        self._write_line(level, self.as_typed(event), values | advice)

    def debug(self, event: str, **values: object) -> None:
        self._write("debug", event, values)

    def info(self, event: str, **values: object) -> None:
        self._write("info", event, values)

    def warning(self, event: str, **values: object) -> None:
        self._write("warning", event, values)

    def error(self, event: str, **values: object) -> None:
        self._write("error", event, values)

    def blame(self, error: PeerError, peer: str = "") -> None:
        """Count a peer's fault. `peer` is used when the error names none."""
        if isinstance(error, OverQuota) and error.peer:  # the peer rate-limits this node, which is its right
            error = Unreachable(str(error), peer=error.peer)
        peer = error.peer or peer
        if self.faults.count(error.code, peer, self._clock.monotonic()):  # true when a log line is due
            level = "debug" if error.code in ORDINARY else "warning"  # honest peers cause the ordinary ones too
            self._write(level, "peer's fault", {"peer": peer, "code": error.code, "why": str(error)[:200]})

    def notice(self, code: str, message: str, fix: str, level: str = "warning") -> None:
        """Show a problem in the status until `clear(code)`; log it the first time."""
        message = self.as_typed(message)
        fix = self.as_typed(fix)
        known = self.notices.get(code)
        if known is None:
            self.events.publish("health", {"code": code, "message": message, "fix": fix})
            self._write(level, message, {"code": code, "fix": fix})
        self.notices[code] = Notice(level, message, fix, known.since if known else self._clock.unix())

    def defer_notice(self, code: str, message: str, fix: str) -> None:
        """Record a notice that arises before the log file is open; `log_deferred` logs it later."""
        self.notices[code] = Notice("warning", self.as_typed(message), self.as_typed(fix), self._clock.unix())

    def log_deferred(self) -> None:
        for code, notice in self.notices.items():
            self._write(notice.level, notice.message, {"code": code, "fix": notice.fix})

    def clear(self, code: str) -> bool:
        """Remove a notice; False when there was none."""
        return self.notices.pop(code, None) is not None
