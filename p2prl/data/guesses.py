"""What the conversion of a data set decided by itself, so that its user can check each decision."""

from collections.abc import Iterator

import msgspec


class Guess(msgspec.Struct, frozen=True):
    """`kind` is a stable word, such as "numbering". `text` names the first place, and the way to decide otherwise."""

    kind: str
    text: str


class Guesses:
    """Keeps the first guess of each kind about each subject, such as a file or a column."""

    def __init__(self) -> None:
        self._first: dict[tuple[str, str], Guess] = {}

    def add(self, kind: str, text: str, subject: str = "") -> None:
        self._first.setdefault((kind, subject), Guess(kind, text))

    def __iter__(self) -> Iterator[Guess]:
        return iter(self._first.values())
