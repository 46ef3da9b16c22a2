"""Counts the groups of each key that versions were trained on, up to the number that makes a key proven.

In: the makers that manifests name. Out: counts; bytes to save.

Learners audit the first groups of a key before they train on them, and sign the manifests. So every node can count audited
groups without an audit of its own, and a key's standing outlives a leader.

Invariants: the tables are bounded, and keys with few groups never displace a proven one.
"""

from collections.abc import Iterable
from functools import lru_cache

import msgspec
from blake3 import blake3

MAX_KEYS = 8192  # proven ones, and as many others


@lru_cache(maxsize=MAX_KEYS)
def tag_of(peer: str) -> bytes:
    """Return the short name of a peer in `Manifest.makers`."""
    return blake3(peer.encode()).digest(length=8)


class TrainedKeys:
    def __init__(self, enough: int, saved: bytes = b"") -> None:
        counts = msgspec.msgpack.decode(saved, type=dict[bytes, int]) if saved else {}
        self._enough = enough
        self._proven = {tag: count for tag, count in counts.items() if count >= enough}
        self._new = {tag: count for tag, count in counts.items() if count < enough}

    def count(self, peer: str) -> int:
        return self._proven.get(tag_of(peer)) or self._new.get(tag_of(peer), 0)

    def add(self, tags: Iterable[bytes]) -> bool:
        """Count a group for each tag; return whether a count changed. The longest idle key makes room."""
        is_changed = False
        for tag in tags:
            is_changed |= tag not in self._proven
            count = self._proven.pop(tag, 0) or self._new.pop(tag, 0) + 1
            table = self._proven if count >= self._enough else self._new
            table[tag] = count
            if len(table) > MAX_KEYS:
                del table[next(iter(table))]
        return is_changed

    def to_bytes(self) -> bytes:
        return msgspec.msgpack.encode(self._proven | self._new)
