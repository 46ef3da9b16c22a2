"""Remembers which groups each teller told of, and for a moment which tellers are new keys and which share one place.

In: the peers that told of groups, and functions that judge one. Out: the last judgement of each.

Invariant: a look judges at most MAX_JUDGED tellers, as free keys can make them thousands. Tellers that wait for their
judgement count as one new key.
"""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from itertools import filterfalse, islice, repeat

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

    def of(self, tellers: Iterable[str]) -> Iterator[tuple[str, bool]]:
        """Yield the name that each teller shares with those of its place, and whether it is new."""
        return map(self._judged.get, tellers, repeat(UNJUDGED))

    def forget(self, teller: str) -> None:
        self._judged.pop(teller, None)


class Shares:
    """The ids of each teller's groups, the oldest first. Finds the teller with the most without a look at all of them."""

    def __init__(self) -> None:
        self.ids: dict[str, OrderedDict[bytes, None]] = {}
        self._by_size: dict[int, OrderedDict[str, None]] = {}

    def add(self, teller: str, group_id: bytes) -> None:
        ids = self.ids.setdefault(teller, OrderedDict())
        ids[group_id] = None
        self._move(teller, len(ids) - 1, len(ids))

    def remove(self, teller: str, group_id: bytes) -> None:
        ids = self.ids[teller]
        del ids[group_id]
        self._move(teller, len(ids) + 1, len(ids))
        if not ids:
            del self.ids[teller]

    def oldest(self, teller: str) -> bytes:
        return next(iter(self.ids[teller]))

    def largest(self) -> str:
        """Return the teller with the most groups; of several, the one that has had so many for the longest time."""
        return next(iter(self._by_size[max(self._by_size)]))

    def _move(self, teller: str, before: int, after: int) -> None:
        if before:
            del self._by_size[before][teller]
            if not self._by_size[before]:
                del self._by_size[before]
        if after:
            self._by_size.setdefault(after, OrderedDict())[teller] = None
