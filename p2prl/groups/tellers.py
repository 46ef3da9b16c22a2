"""Remembers for a moment which tellers of groups are new keys, and which of them share one place.

In: the peers that told of groups, and functions that judge one. Out: the last judgement of each.

Invariant: a look judges at most MAX_JUDGED tellers, as free keys can make them thousands. Tellers that wait for their
judgement count as one new key.
"""

from collections.abc import Callable, Iterable
from itertools import filterfalse, islice

Judge = Callable[[str], bool]
Owner = Callable[[str], str]
RENEWED, MAX_JUDGED = 32, 128  # in one look
UNJUDGED = ("", True)


class Tellers:
    def __init__(self) -> None:
        self._judged: dict[str, tuple[str, bool]] = {}  # the longest ago first

    def look(self, tellers: Iterable[str], is_new: Judge, owner_of: Owner) -> None:
        """Judge tellers for the first time, and again those whose judgement is the oldest."""
        for teller in list(islice(self._judged, RENEWED)):
            del self._judged[teller]
        for teller in islice(filterfalse(self._judged.__contains__, tellers), MAX_JUDGED):
            self._judged[teller] = owner_of(teller), is_new(teller)

    def of(self, teller: str) -> tuple[str, bool]:
        """Return the name that the teller shares with those of its place, and whether it is new."""
        return self._judged.get(teller, UNJUDGED)

    def forget(self, teller: str) -> None:
        self._judged.pop(teller, None)
