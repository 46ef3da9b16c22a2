"""Say who may learn: the recipe alone, or in a swarm with a founder the newest roster that the founder signed.

A roster counts only with the founder's signature for this swarm, and the highest number wins. Twins, which have one number,
are merged: a founder who signs from a backup or a second machine meant both. A roster is on disk before it is used, so no
restart returns to an older one.
"""

import contextlib
import os
from collections.abc import Callable, Sequence, Set
from enum import StrEnum
from pathlib import Path

import msgspec

from p2prl.errors import BadRecord, BadSignature, PeerError, Stale, StoreError
from p2prl.recipe import Recipe
from p2prl.records import Hash, Manifest, Roster, RosterLearner
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock

MAX_TWINS = 4  # with the greatest hashes; they fit into one call


class RosterOutcome(StrEnum):
    """Result of `Rosters.take`."""

    NEW = "new"
    KNOWN = "known"
    OLDER = "older"
    TWIN = "twin"  # another roster with the number of the newest, which is now merged with it


class Rosters:
    """The newest roster is in the file `path`, where `p2prl swarm` puts those that it signs."""

    def __init__(self, recipe: Recipe, path: Path, clock: Clock) -> None:
        self._recipe = recipe
        self._path = path
        self._clock = clock
        self.founder = recipe.learner.founder
        self.swarm = recipe.swarm_id
        self.newest: Roster | None = None
        self.signed = b""
        self.mark = b""  # see `mark_of`
        self._twins: dict[bytes, tuple[Roster, bytes]] = {}  # all of the newest number with their bytes, by mark
        self._twins_path = path.with_name(f"{path.name}.twins")
        self._until: dict[str, int] = {}
        self._stopped: tuple[Set[str], Hash] = frozenset(), b""  # learners that others stopped, and where to go on from
        self._listed_learners: Set[str] = frozenset()
        self._founders_start = b""  # also while the learners go on from another version
        self._read_at = 0  # change time of the file
        self.on_change: Callable[[], None] = lambda: None
        self.look()
        self._read_twins()

    # -- answers ----------------------------------------------------------------------------------------------------

    def may_learn(self, peer: str) -> bool:
        """Whether this peer may vote, lead and publish versions now."""
        if not self.founder:
            return self._recipe.may_learn(peer)
        return peer in self._until and self._until[peer] > self._clock.unix()

    def names(self, peer: str) -> bool:
        """Whether the founder named this learner, whose time may be over, or which others may have stopped."""
        return peer in self._listed_learners

    def check(self, peer: str, act: str) -> None:
        """Raise BadRecord for an act that needs a learner, or Stale before the first roster has come."""
        if self.may_learn(peer):
            return
        if not self.founder:
            raise BadRecord(f"{act}, but the recipe does not let this peer learn", peer=peer)
        if self.newest is None:
            raise Stale(f"{act}, but this node has no roster of the swarm's learners yet", peer=peer)
        why = "its time as a learner is over" if peer in self._until else "the founder did not name it as a learner"
        raise BadRecord(f"{act}, but {why}", peer=peer)

    def check_version(self, manifest: Manifest, is_vouched: bool) -> None:
        """Check who made a version after the one that the roster goes on from.

        A learner whose time is over can't add versions: they need a learner of today that vouches for them, by building on
        them or by naming them as its head.
        """
        learner = manifest.learner
        newest = self.newest
        if newest is None or not is_vouched or learner not in self._until:
            self.check(learner, "published a version")
        if newest is not None and manifest.roster < newest.since:
            raise Stale(f"version {manifest.version} is of a branch that the founder gave up", peer=learner)

    def goes_on_from(self, manifest_id: bytes) -> bool:
        return self.newest is not None and self.newest.go_on_from == manifest_id

    def needs(self, manifest_id: bytes) -> bool:
        """Whether every node must keep this manifest, since no version counts without it."""
        return self.goes_on_from(manifest_id) or manifest_id == self._founders_start

    @property
    def number(self) -> int:
        """The number of the newest roster, 0 without one."""
        return 0 if self.newest is None else self.newest.number

    @property
    def twins(self) -> tuple[bytes, ...]:
        """All signed rosters with the newest number."""
        return tuple(data for _, data in self._twins.values())

    @property
    def twins_mark(self) -> bytes:
        """Names `twins`; b"" where there is only one."""
        return codec.content_hash(b"".join(self._twins)) if len(self._twins) > 1 else b""

    @property
    def has_stopped(self) -> bool:
        """Whether learners have stopped one of them."""
        return bool(self._stopped[0])

    def learners(self) -> tuple[str, ...]:
        """Return the peers that the roster lets learn now; none where there is no founder."""
        return tuple(peer for peer in self._until if self.may_learn(peer))

    def until(self, peer: str = "") -> int:
        """Return when a learner's time ends, in unix seconds; without `peer` the time of the last one; 0: there is none."""
        return self._until.get(peer, 0) if peer else max(self._until.values(), default=0)

    def stop(self, learners: Set[str], go_on_from: Hash) -> bool:
        """Go on without these learners, from a version, until the founder names one. Return whether this is new."""
        if self.newest is None or self._stopped == (learners, go_on_from):
            return False
        self._stopped = learners, go_on_from
        self._use(self.newest)
        self.on_change()
        return True

    def _use(self, roster: Roster) -> None:
        """Use a roster, but for learners that others stopped."""
        learners, start = self._stopped
        if learners:
            others = tuple(each for each in roster.learners if each.peer_id not in learners)
            roster = msgspec.structs.replace(roster, learners=others, go_on_from=start)
        self.newest = roster
        self._until = {learner.peer_id: learner.expires_at for learner in roster.learners}

    # -- new rosters ------------------------------------------------------------------------------------------------

    def take(self, data: bytes) -> RosterOutcome:
        """Verify a roster, and use it if it is newer. Raises PeerError for a false one, StoreError."""
        signed = codec.verify_record(data, Roster, self.swarm)
        if signed.signer != self.founder:
            raise BadSignature(f"a roster that {signed.signer} signed, not the founder")
        mark = mark_of(signed.record, signed.id)
        if mark in self._twins:
            return RosterOutcome.KNOWN
        if signed.record.number < self.number:
            return RosterOutcome.OLDER
        is_twin = signed.record.number == self.number
        found = (self._twins if is_twin else {}) | {mark: (signed.record, data)}
        twins = dict(sorted(found.items(), reverse=True)[:MAX_TWINS])
        greatest = next(iter(twins))
        if is_twin:
            write_roster(self._twins_path, msgspec.msgpack.encode([each for _, each in twins.values()]))
        write_roster(self._path, twins[greatest][1])
        roster = merged([each for each, _ in twins.values()])
        if self.newest is not None and self.newest.since != roster.since:  # the founder chose a version
            self._stopped = frozenset(), b""
        self._twins = twins
        self.signed = twins[greatest][1]
        self.mark = greatest
        self._founders_start = roster.go_on_from
        self._listed_learners = frozenset(learner.peer_id for learner in roster.learners)
        self._use(roster)
        self.on_change()
        return RosterOutcome.TWIN if is_twin else RosterOutcome.NEW

    def _read_twins(self) -> None:
        """Take the twins of earlier runs. Peers have them too, so a damaged file is ignored."""
        with contextlib.suppress(OSError, PeerError, msgspec.MsgspecError):
            for data in msgspec.msgpack.decode(self._twins_path.read_bytes(), type=list[bytes]) if self.founder else ():
                self.take(data)

    def look(self) -> RosterOutcome | None:
        """Take the roster in the file if the file has changed; None if there is nothing new to read.

        A damaged, false or older file is replaced by the newest roster known, which peers have too.
        """
        if not self.founder or _changed_at(self._path) == self._read_at:
            return None
        try:
            taken = self.take(self._path.read_bytes())
        except (OSError, PeerError):
            taken = None
        if self.signed and (taken is not RosterOutcome.KNOWN or len(self._twins) > 1):
            write_roster(self._path, self.signed)
        self._read_at = _changed_at(self._path)
        return taken


def merged(twins: Sequence[Roster]) -> Roster:
    """Return one roster that undoes none of several with one number. They come in the order of their marks, greatest first.

    A learner that one of them adds stays, so that its versions count, and one that one of them revokes is revoked. A twin
    that goes back to an older version prevails, and with it its removal of learners.
    """
    first = max(twins, key=lambda twin: twin.since)
    times: dict[str, list[int]] = {
        each.peer_id: [] for twin in twins if twin.since == first.since for each in twin.learners
    }
    for twin in twins:
        theirs = {each.peer_id: each.expires_at for each in twin.learners}
        for peer in list(times):
            if peer in theirs:
                times[peer].append(theirs[peer])
            elif twin.since == twin.number:
                del times[peer]
    learners = tuple(RosterLearner(peer, max(found) if all(found) else 0) for peer, found in times.items())
    return msgspec.structs.replace(first, learners=learners)


def _changed_at(path: Path) -> int:
    try:
        return path.stat().st_mtime_ns
    except OSError:
        return 0


def mark_of(roster: Roster, roster_id: bytes) -> bytes:
    """Return number and hash as bytes. A peer with a greater mark has a roster that we lack."""
    return roster.number.to_bytes(8) + roster_id


def write_roster(path: Path, data: bytes) -> None:
    """Replace the file at once, and sync it. Raises StoreError."""
    staged = path.with_name(f".{path.name}.{os.getpid()}")
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        with staged.open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        staged.replace(path)
    except OSError as error:
        raise StoreError(f"can't write the roster {path}: {error.strerror}; free some disk space") from error
