"""Send log lines to the console (stderr), to a rotated JSON file and to the page, and keep the newest in memory.

The process that runs the loops opens one `Logs`, which takes our structlog loggers and libraries' stdlib loggers. Control
characters are escaped everywhere, since any value may hold a peer's text.

Repeated lines about peers (with a `peer` value) are folded into one line with a count. The console shows tracebacks only at
level debug. At other levels, a terminal gets sentences with peers' names, and every other stream gets all fields.
"""

import contextlib
import logging
import os
import re
import sys
import threading
import time
import traceback
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from logging.handlers import RotatingFileHandler
from pathlib import Path
from typing import TextIO

import msgspec
import structlog

from p2prl.runtime.identity import friendly_name
from p2prl.runtime.text import escape, truncate
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.status import rfc3339

ROOT = "p2prl"
LEVELS = ("debug", "info", "warning", "error", "critical")
SHORT = {"warning": "warn", "critical": "crit"}
COLOURS = {"debug": "\x1b[2m", "warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[31;1m"}
FOLD_S = 60.0
MAX_FOLDS = 256
MAX_VALUE_CHARS = 2000
PEER_ID = re.compile(r"(Qm|12D3Koo)[1-9A-HJ-NP-Za-km-z]{44,45}")


class LogLine(msgspec.Struct, frozen=True, kw_only=True):
    t: str = ""
    level: str = "info"
    component: str = ""
    event: str = ""
    values: dict[str, str | int | float | bool | None] = {}
    exc: str = ""


def line_of(record: logging.LogRecord) -> LogLine:
    values = dict(record.msg) if isinstance(record.msg, dict) else {"event": _message(record)}
    event = values.pop("event", "")
    error = record.exc_info[1] if record.exc_info else None
    trace = "".join(traceback.format_exception(error)).rstrip().splitlines() if error else []
    return LogLine(
        t=rfc3339(record.created),
        # Not record.levelname: hivemind renames levels.
        level=next((name for name in reversed(LEVELS) if record.levelno >= getattr(logging, name.upper())), "debug"),
        component=record.name.removeprefix(f"{ROOT}."),
        event=_capped(event),
        values={
            escape(key): value if isinstance(value, int | float) else _capped(value) for key, value in values.items()
        },
        exc="\n".join(map(escape, trace)),
    )


def _message(record: logging.LogRecord) -> str:
    try:
        return record.getMessage()
    except TypeError, ValueError:  # a library's format string doesn't fit its arguments
        return str(record.msg)


def _capped(value: object) -> str:
    return escape(truncate(str(value), MAX_VALUE_CHARS))


def text_of(line: LogLine, *, colour: bool = False, stamp: bool = True) -> str:
    """Return `12:04:31.220 info  rollout   group done  task=addition reward=0.62`."""
    text = f"{SHORT.get(line.level, line.level):<5} {line.component:<9} {line.event}"
    if line.values:
        text += "  " + " ".join(f"{key}={_shown(value)}" for key, value in line.values.items())
    if line.exc:
        text += f"  exc={line.exc.splitlines()[-1]}"
    if stamp:
        text = f"{line.t[11:23]} {text}"  # the time of day
    return f"{COLOURS[line.level]}{text}\x1b[0m" if colour and line.level in COLOURS else text


def sentence_of(line: LogLine, name_of: Callable[[str], str], *, colour: bool = False) -> str:
    """Return `12:04:31 warning: no leader is online (peer amber-fox-Qx7Tb2Lm). What to do: wait`, in local time.

    The end of a peer's id follows its name, since it can choose any name.
    """
    values = {
        key: f"{escape(name_of(value))}-{value[-8:]}" if isinstance(value, str) and PEER_ID.fullmatch(value) else value
        for key, value in line.values.items()
        if key not in ("code", "fix")
    }
    details = ", ".join(f"{key.replace('_', ' ')} {_shown(value)}" for key, value in values.items())
    text = f"{line.level}: {line.event}" if line.level != "info" else line.event
    text += f" ({details})" if details else ""
    text += f": {line.exc.splitlines()[-1]}" if line.exc else ""
    text += f". What to do: {fix}" if (fix := line.values.get("fix")) else ""
    text = f"{datetime.fromisoformat(line.t).astimezone():%H:%M:%S} {text}"
    return f"{COLOURS[line.level]}{text}\x1b[0m" if colour and line.level in COLOURS else text


def _shown(value: object) -> str:
    text = f"{value:.4g}" if isinstance(value, float) else str(value)
    return repr(text) if " " in text or not text else text


class Fold(msgspec.Struct):
    """Repeats of one line since `since_s`."""

    line: LogLine
    since_s: float
    num_repeats: int = 0


class Folds:
    """Shows the first of many similar lines at once, and a count of the others after FOLD_S."""

    def __init__(self) -> None:
        self._active: dict[tuple[str, str, str], Fold] = {}

    def add(self, line: LogLine, now_s: float) -> list[LogLine]:
        """Return the lines to show now."""
        shown = self.expire(now_s)
        key = (line.component, line.level, line.event)
        if key in self._active:
            fold = self._active[key]
            fold.line = line
            fold.num_repeats += 1
            return shown
        if len(self._active) < MAX_FOLDS:
            self._active[key] = Fold(line, now_s)
        return [*shown, line]

    def expire(self, now_s: float, age_s: float = FOLD_S) -> list[LogLine]:
        """End the folds of this age. Returns a line for each that had repeats, with the newest line's values."""
        ended = {key: fold for key, fold in self._active.items() if now_s - fold.since_s >= age_s}
        for key in ended:
            del self._active[key]
        return [
            msgspec.structs.replace(
                fold.line,
                values=fold.line.values | {"repeated": f"x{fold.num_repeats} in {now_s - fold.since_s:.0f} s"},
            )
            for fold in ended.values()
            if fold.num_repeats
        ]


FILE_BYTES = 8 * 2**20
NUM_FILES = 5
NUM_IN_MEMORY = 2000
JOURNAL = {"debug": 7, "info": 6, "warning": 4, "error": 3, "critical": 2}  # syslog's priorities
LIBRARIES = ("hivemind", "vllm", "transformers", "uvicorn", "sse_starlette", "asyncio", "urllib3", "filelock", "httpx2")


def get(component: str) -> structlog.stdlib.BoundLogger:
    """Return the logger of a loop. Debug and info lines are dropped until `Logs` is open."""
    return structlog.wrap_logger(
        logging.getLogger(f"{ROOT}.{component}"),
        processors=[structlog.stdlib.filter_by_level, _to_record],
        wrapper_class=structlog.stdlib.BoundLogger,
    )


def _to_record(logger: logging.Logger, name: str, event: structlog.typing.EventDict) -> tuple[tuple, dict]:
    """Hand structlog's event to stdlib as the record's `msg`."""
    exc_info = event.pop("exc_info", None)
    return (dict(event),), {"exc_info": exc_info}


class Logs:
    """Takes over all logging of the process, from any thread; `close` restores the earlier handlers."""

    def __init__(
        self,
        level: str = "info",
        *,
        file: Path | None = None,
        ring: EventBuffer | None = None,  # gets each line as an event, for the web page
        stream: TextIO | None = None,
    ) -> None:
        self._ring = ring
        self._stream = stream or sys.stderr
        self._is_debug = level == "debug"
        self._is_journal = _is_journal(self._stream)
        self._colour = self._stream.isatty() and "NO_COLOR" not in os.environ and os.environ.get("TERM") != "dumb"
        self._is_for_a_person = self._stream.isatty() and not self._is_debug
        self.name_of: Callable[[str], str] = friendly_name  # A running node knows the names that peers have chosen.
        self._file = _open(file) if file is not None else None
        self._lines: deque[LogLine] = deque(maxlen=NUM_IN_MEMORY)
        self._folds = Folds()
        self._lock = threading.RLock()
        root, own, *libraries = (logging.getLogger(name) for name in ("", ROOT, *LIBRARIES))
        self._before = [
            (logger, logger.level, logger.handlers[:], logger.propagate) for logger in (root, own, *libraries)
        ]
        _configure(root, logging.WARNING, [_Handler(self)])
        _configure(own, getattr(logging, level.upper()), [])
        for library in libraries:  # by default they print everything themselves
            _configure(library, logging.WARNING, [])

    def take(self, line: LogLine) -> None:
        with self._lock:
            now_s = time.monotonic()
            for visible in self._folds.add(line, now_s) if "peer" in line.values else [line]:
                self._show(visible)

    def flush(self, age_s: float = FOLD_S) -> None:
        """Show the counts of repeated lines that were held back for `age_s`. Call it now and then."""
        with self._lock:
            for line in self._folds.expire(time.monotonic(), age_s):
                self._show(line)

    def tail(self, level: str = "debug", component: str = "", since_s: float = 0.0, limit: int = 200) -> list[LogLine]:
        """Return the newest lines, oldest first: `level` and worse, from the last `since_s` seconds (0: any time)."""
        wanted = LEVELS[LEVELS.index(level) :]
        earliest = rfc3339(time.time() - since_s) if since_s else ""
        with self._lock:
            lines = list(self._lines)
        matching = [
            line for line in lines if line.level in wanted and line.t >= earliest and component in ("", line.component)
        ]
        return matching[-limit:] if limit > 0 else []

    def close(self) -> None:
        self.flush(0.0)
        for saved in self._before:
            _configure(*saved)
        if self._file is not None:
            self._file.close()

    def _show(self, line: LogLine) -> None:
        self._lines.append(line)
        if self._is_for_a_person:
            text = sentence_of(line, self.name_of, colour=self._colour)
        else:
            text = text_of(line, colour=self._colour, stamp=not self._is_journal)
        if self._is_journal:
            text = f"<{JOURNAL[line.level]}>{text}"
        if self._is_debug and line.exc:
            text += f"\n{line.exc}"
        with contextlib.suppress(OSError, ValueError):  # the terminal may be gone; the file and the ring remain
            self._stream.write(text + "\n")
            self._stream.flush()
        if self._file is not None:
            self._file.handle(logging.makeLogRecord({"msg": _json(line)}))
        if self._ring is not None:
            self._ring.publish("log", line)


class _Handler(logging.Handler):
    def __init__(self, logs: Logs) -> None:
        super().__init__()
        self._logs = logs

    def emit(self, record: logging.LogRecord) -> None:
        self._logs.take(line_of(record))


def _is_journal(stream: TextIO) -> bool:
    """Whether systemd reads the stream. A terminal may inherit systemd's variable, so the stream is compared."""
    with contextlib.suppress(OSError):  # a stream without a file
        stat = os.fstat(stream.fileno())
        return os.environ.get("JOURNAL_STREAM") == f"{stat.st_dev}:{stat.st_ino}"
    return False


def _configure(logger: logging.Logger, level: int, handlers: list[logging.Handler], propagate: bool = True) -> None:
    logger.setLevel(level)
    logger.handlers[:] = handlers
    logger.propagate = propagate


def _open(path: Path) -> RotatingFileHandler:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    handler = RotatingFileHandler(path, maxBytes=FILE_BYTES, backupCount=NUM_FILES, encoding="utf-8")
    handler.handleError = lambda record: None  # a full disk loses lines, never the node
    return handler


def read_log(path: Path) -> list[LogLine]:
    """Return the lines of a log file, except damaged ones, such as the last one after a crash."""
    lines = []
    for text in path.read_bytes().splitlines():
        with suppress(msgspec.MsgspecError, ValueError):
            values = msgspec.json.decode(text, type=dict)
            own = {key: values.pop(key, "") for key in ("t", "level", "loop", "event", "exc")}
            lines.append(msgspec.convert(own | {"component": own["loop"], "values": values}, LogLine))
    return [line for line in lines if line.level in LEVELS]


def _json(line: LogLine) -> str:
    """Return one flat object, as log tools like it. The line's own keys win over values of the same name."""
    flat = line.values | {"t": line.t, "level": line.level, "loop": line.component, "event": line.event}
    return msgspec.json.encode(flat | {"exc": line.exc} if line.exc else flat).decode()
