"""Makes untrusted text safe to display, whether from peers, recipes, models, environments or files.

Control characters could move a terminal's cursor or hide what it shows.

Messages always quote untrusted text, and never put it in a command that a user might copy.
"""

import difflib
import io
import sys
from collections.abc import Iterable

MAX_QUOTED_CHARS = 200


def escape(text: str, keep: str = "") -> str:
    """Escape control characters (newlines, ANSI sequences, bidirectional overrides), except those in `keep`."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else char.encode("unicode_escape").decode("ascii") for char in text
    )


def truncate(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."


def counted(number: int, noun: str) -> str:
    return f"{number} {noun}" if number == 1 else f"{number} {noun}s"


def quote(text: object) -> str:
    """Return the text on one line, in quotes, cut to MAX_QUOTED_CHARS."""
    return repr(truncate(str(text), MAX_QUOTED_CHARS))


class _EscapingStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        return super().write(escape(text, keep="\n\r\t"))


def escape_output() -> None:
    """Escape this process's stderr from now on, since library warnings can quote an untrusted model's files."""
    sys.stderr = _EscapingStream(sys.stderr.buffer, encoding="utf-8", errors="backslashreplace", write_through=True)


def nearest(name: str, known: Iterable[str]) -> str:
    """Return the known name most like `name`, for a hint in a message."""
    known = list(known)
    return (difflib.get_close_matches(name, known, n=1, cutoff=0.0) or known)[0]
