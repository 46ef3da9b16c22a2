"""Holds the founder's signed list of helpers: the volunteers of a public swarm that may compute gradients for the leader.

A helper can't lead, vote or publish. The list is separate from the roster, because a new roster pardons every barred member.
It is signed for the run's first recipe, so it holds in all successors. The list with the highest number counts. Numbers are
times, so a list that is signed from a backup or on a second machine replaces those before it.

A helper that fails its checks stays barred until it is revoked. Manifests carry its strikes, but a successor or a rollback
begins without those, so each node also saves the bars that it has seen.
"""

import contextlib
from collections.abc import Collection, Set

from p2prl.errors import BadSignature, ConfigError, PeerError, StoreError
from p2prl.recipe import Recipe
from p2prl.records import MAX_HELPERS, HelperList
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home, mtime_ns, replace_file


class Helpers:
    """The newest list. It is stored in the home, where `p2prl swarm` also writes the lists that it signs."""

    def __init__(self, recipe: Recipe, home: Home) -> None:
        self._founder = recipe.learner.founder
        self._root_id = recipe.root_id
        self._path = home.of(recipe.root_id).helpers
        self._bars_path = self._path.with_suffix(".barred")
        self._file_mtime_ns = 0
        self.number = 0
        self.signed = b""
        self.accepted = frozenset[str]()
        self.revoked: tuple[str, ...] = ()
        self.barred = frozenset[str]()
        with contextlib.suppress(OSError, UnicodeError):
            self.barred = frozenset(self._bars_path.read_text().split())
        self.reload()

    def is_trusted(self, peer: str) -> bool:
        return peer in self.accepted and peer not in self.barred

    def take(self, data: bytes) -> bool:
        """Verify a list, and adopt it if it is newer. Return whether it was.

        Raises PeerError, or StoreError if the list is adopted but not saved.
        """
        record = self._verified(data)
        if record.number <= self.number:
            return False
        self._adopt(record, data)
        replace_file(self._path, data)
        return True

    def reload(self) -> None:
        """Read the file if it has changed. A damaged or older one is replaced by the newest known list."""
        changed_ns = mtime_ns(self._path) if self._founder else 0
        if changed_ns == self._file_mtime_ns:
            return
        self._file_mtime_ns = changed_ns
        data = b""
        with contextlib.suppress(OSError, PeerError):
            data = self._path.read_bytes()
            if (record := self._verified(data)).number > self.number:
                self._adopt(record, data)
        if self.signed and data != self.signed:
            with contextlib.suppress(StoreError):  # Peers have the list too.
                replace_file(self._path, self.signed)

    def sign(self, founder: Identity, now: float, accept: Collection[str] = (), revoke: Collection[str] = ()) -> None:
        """Sign and store the next list. Raises ConfigError if it would be too long, or StoreError."""
        self.reload()
        helpers = sorted((self.accepted | {*accept}) - {*revoke})
        if len(helpers) > MAX_HELPERS:
            raise ConfigError(
                f"a swarm can have {MAX_HELPERS} helpers, and this list would have {len(helpers)}. "
                "Revoke some that have left; `p2prl swarm helpers` lists them"
            )
        revoked = [peer for peer in dict.fromkeys((*self.revoked, *sorted(revoke))) if peer not in helpers]
        record = HelperList(max(self.number + 1, int(now)), tuple(helpers), tuple(revoked[-MAX_HELPERS:]))
        self.take(codec.sign_record(record, founder, self._root_id))

    def bar(self, peers: Set[str]) -> None:
        """Remember which of these peers are helpers, and forget the bars of those that are revoked."""
        if (barred := self.accepted & (self.barred | peers)) != self.barred:
            self.barred = barred
            with contextlib.suppress(StoreError):  # A full disk has a notice of its own.
                replace_file(self._bars_path, "\n".join(sorted(barred)).encode())

    def _verified(self, data: bytes) -> HelperList:
        signed = codec.verify_record(data, HelperList, self._root_id)
        if signed.signer != self._founder:
            raise BadSignature(f"a list of helpers that {signed.signer} signed, not the founder")
        return signed.record

    def _adopt(self, record: HelperList, data: bytes) -> None:
        self.number = record.number
        self.signed = data
        self.accepted = frozenset(record.helpers)
        self.revoked = record.revoked
        self.bar(frozenset())
