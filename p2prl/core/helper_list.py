"""Holds the founder's signed list of helpers: the volunteers of a public swarm that may compute gradients for the leader.

A helper can't lead, vote or publish. The list is separate from the roster, because a new roster pardons every barred member.
It is signed for the run's first recipe, so it holds in all successors.

A list replaces only those that its signer knew of. One that is signed from a backup or on a second machine holds beside the
others, whatever the clocks say: a helper counts if one of them accepts it and none revokes it. The next one replaces all.

A helper that fails its checks stays barred until it is revoked. Manifests carry its strikes, but a successor or a rollback
begins without those, so each node also saves the bars that it has seen.
"""

import contextlib
from collections.abc import Collection, Set
from typing import NamedTuple

import msgspec

from p2prl.errors import BadSignature, ConfigError, PeerError, StoreError
from p2prl.recipe import Recipe
from p2prl.records import MAX_FOLLOWED, MAX_HELPER_LISTS, MAX_HELPERS, HelperList, list_mark
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home, mtime_ns, replace_file


class SignedList(NamedTuple):
    mark: bytes
    record: HelperList
    data: bytes

    def replaces(self, other: SignedList) -> bool:
        """Whether this list was signed in knowledge of the other, or is newer and has all that the other says."""
        record = self.record
        if other.mark >= self.mark:
            return False
        is_forgotten = len(record.follows) == MAX_FOLLOWED and other.mark < min(record.follows)
        has_revocations = {*other.record.revoked} <= {*record.revoked}
        has_helpers = {*other.record.helpers} <= {*record.helpers, *record.revoked}
        return other.mark in record.follows or is_forgotten or (has_revocations and has_helpers)


class Helpers:
    """The lists in force. They are stored in the home, where `p2prl swarm` also writes the lists that it signs."""

    def __init__(self, recipe: Recipe, home: Home) -> None:
        self._founder = recipe.learner.founder
        self._root_id = recipe.root_id
        self._path = home.of(recipe.root_id).helpers  # This file has the newest list.
        self._merged_path = self._path.with_suffix(".merged")  # While several lists hold, this file has them all.
        self._bars_path = self._path.with_suffix(".barred")
        self._file_mtimes_ns = (0, 0)
        self.lists: tuple[SignedList, ...] = ()  # The newest comes first.
        self._replaced = set[bytes]()  # These are the marks of lists that have arrived in vain.
        self.accepted = frozenset[str]()
        self.revoked: tuple[str, ...] = ()
        self.barred = frozenset[str]()
        with contextlib.suppress(OSError, UnicodeError):
            self.barred = frozenset(self._bars_path.read_text().split())
        self.reload()

    @property
    def number(self) -> int:
        """The number of the newest list, 0 without one."""
        return self.lists[0].record.number if self.lists else 0

    @property
    def signed(self) -> bytes:
        """The newest list, b"" without one."""
        return self.lists[0].data if self.lists else b""

    @property
    def marks(self) -> tuple[bytes, ...]:
        return tuple(each.mark for each in self.lists)

    def is_trusted(self, peer: str) -> bool:
        return peer in self.accepted and peer not in self.barred

    def knows(self, mark: bytes) -> bool:
        """Whether the list with this mark is in force here, or is known to be replaced."""
        return mark in self._replaced or any(mark == each.mark or mark in each.record.follows for each in self.lists)

    def take(self, data: bytes) -> bool:
        """Verify a list, and adopt it unless a known one replaces it. Return whether it is in force.

        Raises PeerError, or StoreError if the list is adopted but not saved.
        """
        new = self._verified(data)
        self.reload()  # Saving must not overwrite what a command has just signed.
        if self._merge(new):
            self._save()
        return new in self.lists

    def reload(self) -> None:
        """Read the files if they have changed. Damaged or older ones are replaced by the lists in force."""
        mtimes_ns = (mtime_ns(self._path), mtime_ns(self._merged_path)) if self._founder else (0, 0)
        if mtimes_ns == self._file_mtimes_ns:
            return
        self._file_mtimes_ns = mtimes_ns
        stored: list[bytes] = []
        with contextlib.suppress(OSError):
            stored.append(self._path.read_bytes())
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            stored += msgspec.msgpack.decode(self._merged_path.read_bytes(), type=list[bytes])
        for data in stored:
            with contextlib.suppress(PeerError):
                self._merge(self._verified(data))
        if self.lists and (stored[:1] != [self.signed] or {*stored} != {each.data for each in self.lists}):
            with contextlib.suppress(StoreError):  # Peers have the lists too.
                self._save()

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
        known = sorted({mark for each in self.lists for mark in (each.mark, *each.record.follows)})
        record = HelperList(
            number=max(self.number + 1, int(now)),
            helpers=tuple(helpers),
            revoked=tuple(revoked[-MAX_HELPERS:]),
            follows=tuple(known[-MAX_FOLLOWED:]),
        )
        self.take(codec.sign_record(record, founder, self._root_id))

    def bar(self, peers: Set[str]) -> None:
        """Remember which of these peers are helpers, and forget the bars of those that are revoked."""
        if (barred := self.accepted & (self.barred | peers)) != self.barred:
            self.barred = barred
            with contextlib.suppress(StoreError):  # A full disk has a notice of its own.
                replace_file(self._bars_path, "\n".join(sorted(barred)).encode())

    def _verified(self, data: bytes) -> SignedList:
        signed = codec.verify_record(data, HelperList, self._root_id)
        if signed.signer != self._founder:
            raise BadSignature(f"a list of helpers that {signed.signer} signed, not the founder")
        return SignedList(list_mark(signed.record.number, signed.id), signed.record, data)

    def _merge(self, new: SignedList) -> bool:
        """Return whether the lists in force have changed."""
        known = {each.mark: each for each in (new, *self.lists)}.values()
        current = (each for each in known if not any(other.replaces(each) for other in known))
        lists = tuple(sorted(current, key=lambda each: each.mark, reverse=True)[:MAX_HELPER_LISTS])
        if lists == self.lists:
            self._replaced.add(new.mark)
            return False
        self.lists = lists
        self._replaced.clear()
        self.revoked = tuple(dict.fromkeys(peer for each in reversed(lists) for peer in each.record.revoked))
        self.accepted = frozenset(peer for each in lists for peer in each.record.helpers).difference(self.revoked)
        self.bar(frozenset())
        return True

    def _save(self) -> None:
        """Every list is in one of the files at any moment, so that a crash between the writes loses no revocation."""
        signed = [each.data for each in self.lists]
        if len(signed) > 1:
            replace_file(self._merged_path, msgspec.msgpack.encode(signed))
        replace_file(self._path, self.signed)
        if len(signed) == 1:
            with contextlib.suppress(OSError):
                self._merged_path.unlink()
