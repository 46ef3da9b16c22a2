"""Decides which peers are authorised to be learners.

In a swarm with a founder (its administrator's key), the roster decides: a numbered list of learners and their expiry times,
signed by the founder for this swarm. Without a founder, the recipe decides. Among friends, an owner (see `members.py`)
signs rosters too, but only to roll the run back or to pin a version after a removal.

The roster with the highest number wins. Different rosters with the same number are called twins. They arise when the
founder signs from a backup or a second machine, so both are intended and they are merged. A roster is written to disk
before it is used, so a restart never reverts to an older one. It names the rosters that its signer knew of. If one from
another machine would undo or lose a revocation, whoever has the founder's key signs a roster with the changes of both.

A roster can also roll the run back: `go_on_from` is the manifest id of the version to resume from, and `since` is the
number of the roster that ordered it.
"""

import contextlib
from collections.abc import Callable, Sequence, Set
from enum import StrEnum
from pathlib import Path

import msgspec

from p2prl.core.members import Members
from p2prl.errors import BadRecord, BadSignature, PeerError, Stale, StoreError
from p2prl.recipe import Recipe
from p2prl.records import MAX_FOLLOWED, Hash, Manifest, Roster, RosterLearner, list_mark
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import mtime_ns, replace_file

MAX_TWINS = 4  # those with the greatest hashes are kept; this many fit in one RPC


class RosterOutcome(StrEnum):
    """Result of `Rosters.take`."""

    NEW = "new"
    KNOWN = "known"
    OLDER = "older"
    TWIN = "twin"  # another roster with the number of the newest, which is now merged with it


class Rosters:
    """Holds the newest roster. It is stored at `path`, where `p2prl swarm` also writes the rosters that it signs.

    Whoever takes rosters from peers in a swarm with an owner must give `members`.
    """

    def __init__(self, recipe: Recipe, path: Path, clock: Clock, members: Members | None = None) -> None:
        self._members = members
        self._recipe = recipe
        self._path = path
        self._clock = clock
        self.founder = recipe.learner.founder
        self.is_used = bool(self.founder) or recipe.invite_only
        self.swarm = recipe.swarm_id
        self.newest: Roster | None = None
        self.signed = b""
        self.mark = b""  # the newest roster's sort key: see `mark_of`
        # Rosters with the newest number and their signed bytes, by `mark_of`.
        self._twins: dict[bytes, tuple[Roster, bytes]] = {}
        self._twins_path = path.with_name(f"{path.name}.twins")
        self._expires_at: dict[str, int] = {}
        # Learners that the other learners removed, and the manifest id to resume from.
        self._stopped: tuple[Set[str], Hash] = frozenset(), b""
        self._listed_learners: Set[str] = frozenset()
        self._founder_resume_id = b""  # kept even while `_stopped` overrides it
        self._file_mtime_ns = 0  # when the file was last read
        self.on_change: Callable[[], None] = lambda: None
        self.reload()
        self._read_twins()

    # -- queries ----------------------------------------------------------------------------------------------------

    def may_learn(self, peer: str) -> bool:
        """Whether this peer may vote, lead and publish versions now."""
        if not self.founder:
            return self._recipe.may_learn(peer) and not (self._members and peer in self._members.removed)
        return peer in self._expires_at and self._expires_at[peer] > self._clock.unix()

    def names(self, peer: str) -> bool:
        """Whether the roster lists this peer, even if it has expired or the other learners removed it."""
        return peer in self._listed_learners

    def check(self, peer: str, act: str) -> None:
        """Raise BadRecord unless `peer` is a learner, or Stale if no roster has arrived yet. `act` says what the peer did."""
        if self.may_learn(peer):
            return
        if not self.founder and self._recipe.may_learn(peer):
            raise Stale(f"{act}, but the owner has removed it", peer=peer)
        if not self.founder:
            raise BadRecord(f"{act}, but the recipe does not let this peer learn", peer=peer)
        if self.newest is None:
            raise Stale(f"{act}, but this node has no roster of the swarm's learners yet", peer=peer)
        why = (
            "its time as a learner is over" if peer in self._expires_at else "the founder did not name it as a learner"
        )
        raise BadRecord(f"{act}, but {why}", peer=peer)

    def check_version(self, manifest: Manifest, is_vouched: bool) -> None:
        """Check that a version after the roster's resume point was published by an authorised learner.

        A version from an expired learner is accepted only if a current learner vouches for it, by building on it or by
        announcing it as its newest version.
        """
        learner = manifest.learner
        newest = self.newest
        was_learner = learner in self._expires_at if self.founder else self._recipe.may_learn(learner)
        if not is_vouched or not was_learner:
            self.check(learner, "published a version")
        if newest is not None and manifest.roster < newest.since:  # published under a roster from before the rollback
            raise Stale(f"version {manifest.version} is of a branch that the founder gave up", peer=learner)

    def resumes_from(self, manifest_id: bytes) -> bool:
        return self.newest is not None and self.newest.go_on_from == manifest_id

    def needs(self, manifest_id: bytes) -> bool:
        """Whether this manifest is a resume point. Every node must keep it, since no version is valid without it."""
        return self.resumes_from(manifest_id) or manifest_id == self._founder_resume_id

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
        """A hash that identifies the set of `twins`; b"" unless there are several."""
        return codec.content_hash(b"".join(self._twins)) if len(self._twins) > 1 else b""

    @property
    def has_stopped(self) -> bool:
        """Whether the learners have removed one of their number: see `stop`."""
        return bool(self._stopped[0])

    def learners(self) -> tuple[str, ...]:
        """Return the peers that the roster lets learn now; none where there is no founder."""
        return tuple(peer for peer in self._expires_at if self.may_learn(peer))

    def until(self, peer: str = "") -> int:
        """Return a learner's expiry in Unix seconds, or without `peer` the latest of all. 0 if there is none."""
        return self._expires_at.get(peer, 0) if peer else max(self._expires_at.values(), default=0)

    def stop(self, learners: Set[str], go_on_from: Hash) -> bool:
        """Remove these learners and resume from `go_on_from`, until the founder picks a version.

        Return whether anything changed.
        """
        if self.newest is None or self._stopped == (learners, go_on_from):
            return False
        self._stopped = learners, go_on_from
        self._activate(self.newest)
        self.on_change()
        return True

    def _activate(self, roster: Roster) -> None:
        """Make a roster current, without the learners removed by `stop`."""
        learners, start = self._stopped
        if learners:
            others = tuple(learner_entry for learner_entry in roster.learners if learner_entry.peer_id not in learners)
            roster = msgspec.structs.replace(roster, learners=others, go_on_from=start)
        self.newest = roster
        self._expires_at = {learner.peer_id: learner.expires_at for learner in roster.learners}

    # -- new rosters ------------------------------------------------------------------------------------------------

    def take(self, data: bytes, *, is_from_file: bool = False) -> RosterOutcome:
        """Verify a roster, and adopt it if it is newer or a twin. Raises PeerError if it is invalid, or StoreError."""
        signed = self._verified(data)
        mark = mark_of(signed.record, signed.id)
        if mark in self._twins:
            return RosterOutcome.KNOWN
        if signed.record.number < self.number:
            return RosterOutcome.OLDER
        is_twin = signed.record.number == self.number
        candidates = (self._twins if is_twin else {}) | {mark: (signed.record, data)}
        twins = dict(sorted(candidates.items(), reverse=True)[:MAX_TWINS])
        greatest = next(iter(twins))
        if is_twin:
            replace_file(self._twins_path, msgspec.msgpack.encode([twin for _, twin in twins.values()]))
        if is_twin or not is_from_file:
            replace_file(self._path, twins[greatest][1])
        roster = merged([twin for twin, _ in twins.values()])
        if self.newest is not None and self.newest.since != roster.since:  # the founder chose a version
            self._stopped = frozenset(), b""
        self._twins = twins
        self.signed = twins[greatest][1]
        self.mark = greatest
        self._founder_resume_id = roster.go_on_from
        self._listed_learners = frozenset(learner.peer_id for learner in roster.learners)
        self._activate(roster)
        self.on_change()
        return RosterOutcome.TWIN if is_twin else RosterOutcome.NEW

    def conflicts(self, data: bytes) -> bool:
        """Whether the newer of this roster and ours overlooks a revocation or rollback of the other. Raises PeerError."""
        signed = self._verified(data)
        theirs = (list_mark(signed.record.number, signed.id), signed.record)
        ours = [(list_mark(roster.number, mark[8:]), roster) for mark, (roster, _) in self._twins.items()]
        if signed.record.number > self.number:
            return any(_overlooks(signed.record, *each) for each in ours)
        return signed.record.number < self.number and all(_overlooks(roster, *theirs) for _, roster in ours)

    def sign(self, roster: Roster, founder: Identity, also_known: Sequence[bytes] = ()) -> None:
        """Sign and store a roster that follows those in force, and those with the marks `also_known`. Raises StoreError."""
        known = {*also_known}
        for mark, (twin, _) in self._twins.items():
            known |= {list_mark(twin.number, mark[8:]), *twin.follows}
        roster = msgspec.structs.replace(roster, follows=tuple(sorted(known)[-MAX_FOLLOWED:]))
        self.take(codec.sign_record(roster, founder, self.swarm))

    def reconcile(self, data: bytes, founder: Identity) -> None:
        """Sign a roster that has the changes of a conflicting one and of ours. Raises PeerError or StoreError."""
        signed = self._verified(data)
        other = signed.record
        ours = merged([twin for twin, _ in self._twins.values()])
        both = merged([ours, other])
        learners = both.learners
        for one, second in ((ours, other), (other, ours)):
            if _rolls_back_alone(one, second):  # A rollback drops the revoked learners, so it names all that may stay.
                listed = {learner.peer_id for learner in one.learners}
                learners = tuple(learner for learner in learners if learner.peer_id in listed)
        roster = msgspec.structs.replace(both, number=max(self.number, other.number) + 1, learners=learners)
        self.sign(roster, founder, (*other.follows, list_mark(other.number, signed.id)))

    def _verified(self, data: bytes) -> codec.SignedRecord[Roster]:
        signed = codec.verify_record(data, Roster, self.swarm)
        is_own_file = self._recipe.invite_only and self._members is None  # the node has checked it
        if signed.signer != (self._members.owner if self._members else self.founder) and not is_own_file:
            raise BadSignature(f"a roster that {signed.signer} signed, not the founder")
        return signed

    def go_on_from(self, manifest_id: Hash, owner: Identity) -> None:
        """Among friends, sign a roster that discards all versions but this one and its ancestors. Raises StoreError."""
        assert self._members is not None
        number = max(self.number + 1, int(self._clock.unix() * 1e6))  # which no earlier version can have foreseen
        roster = Roster(number=number, learners=(), go_on_from=manifest_id, since=number, all_learn=True)
        self.take(codec.sign_record(roster, owner, self.swarm))
        self._members.mark_pinned()

    def _read_twins(self) -> None:
        """Load the twins saved before a restart. Peers have them too, so a corrupt file is ignored."""
        with contextlib.suppress(OSError, PeerError, msgspec.MsgspecError):
            for data in msgspec.msgpack.decode(self._twins_path.read_bytes(), type=list[bytes]) if self.is_used else ():
                self.take(data)

    def reload(self) -> RosterOutcome | None:
        """Reload the roster file if it has changed; None if there is nothing new to read.

        A corrupt, invalid or older file is overwritten with the newest known roster, which peers have too.
        """
        if not self.is_used or mtime_ns(self._path) == self._file_mtime_ns:
            return None
        if self._members:  # the same command may have removed a member, who must not get this roster
            with contextlib.suppress(StoreError):
                self._members.refresh()
        try:
            outcome = self.take(self._path.read_bytes(), is_from_file=True)
        except OSError, PeerError:
            outcome = None
        if self.signed and (outcome not in (RosterOutcome.KNOWN, RosterOutcome.NEW) or len(self._twins) > 1):
            replace_file(self._path, self.signed)
        self._file_mtime_ns = mtime_ns(self._path)
        return outcome


def _overlooks(later: Roster, earlier_mark: bytes, earlier: Roster) -> bool:
    """Whether a roster was signed without knowledge of an earlier one, and lacks a revocation or the rollback of that.

    A roster does not tell whether it knew those that are older than all which it names.
    """
    is_too_old = not later.follows or earlier_mark[:8] < min(later.follows)[:8]
    if is_too_old or earlier_mark in later.follows:
        return False
    revoked = {learner.peer_id for learner in earlier.learners if not learner.expires_at}
    undoes_revocation = any(learner.expires_at and learner.peer_id in revoked for learner in later.learners)
    return undoes_revocation or _rolls_back_alone(earlier, later)


def _rolls_back_alone(roster: Roster, other: Roster) -> bool:
    """Whether a roster has a rollback from after the last roster that both follow."""
    last_shared = max({*roster.follows} & {*other.follows}, default=b"")
    return roster.since > int.from_bytes(last_shared[:8])


def merged(twins: Sequence[Roster]) -> Roster:
    """Merge rosters with the same number, keeping the changes of each. They must be sorted by `mark_of`, descending.

    A learner added by any twin stays, so that its versions remain valid. One revoked by any twin (expiry 0) is revoked. A
    twin that rolls back to an older version takes precedence, including its removal of learners.
    """
    first = max(twins, key=lambda twin: twin.since)
    expiries_by_peer: dict[str, list[int]] = {
        learner.peer_id: [] for twin in twins if twin.since == first.since for learner in twin.learners
    }
    for twin in twins:
        twin_expiries = {learner.peer_id: learner.expires_at for learner in twin.learners}
        for peer in list(expiries_by_peer):
            if peer in twin_expiries:
                expiries_by_peer[peer].append(twin_expiries[peer])
            elif twin.since == twin.number:  # this twin itself orders a rollback
                del expiries_by_peer[peer]
    learners = tuple(
        RosterLearner(peer, max(expiries) if all(expiries) else 0) for peer, expiries in expiries_by_peer.items()
    )
    return msgspec.structs.replace(first, learners=learners)


def mark_of(roster: Roster, roster_id: bytes) -> bytes:
    """Return a roster's sort key: its number, then its hash. A peer with a greater key has a roster that we lack."""
    return roster.number.to_bytes(8) + roster_id
