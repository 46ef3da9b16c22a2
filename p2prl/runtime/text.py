"""Text from strangers made safe to show: words of peers, recipes, models, environments and files.

Control characters could move a terminal's cursor or hide what it shows.

Invariant: foreign text stands in quotes in a message, and never in a command that a user may copy.
"""

import io
import sys

MAX_QUOTED_CHARS = 200


def escape(text: str, keep: str = "") -> str:
    """Write out control characters but those in `keep`: newlines, ANSI sequences, bidirectional overrides."""
    if text.isprintable():
        return text
    return "".join(
        char if char.isprintable() or char in keep else char.encode("unicode_escape").decode("ascii") for char in text
    )


def cut(text: str, max_chars: int) -> str:
    return text if len(text) <= max_chars else text[: max_chars - 3] + "..."


def quote(text: object) -> str:
    """Return the text on one line, in quotes, cut to MAX_QUOTED_CHARS."""
    return repr(cut(str(text), MAX_QUOTED_CHARS))


class _EscapingStream(io.TextIOWrapper):
    def write(self, text: str, /) -> int:
        return super().write(escape(text, keep="\n\r\t"))


def escape_output() -> None:
    """Escape what this process prints to stderr from now on: libraries warn in words of the model that they read."""
    sys.stderr = _EscapingStream(sys.stderr.buffer, encoding="utf-8", errors="backslashreplace", write_through=True)
