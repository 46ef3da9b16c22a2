"""Who belongs to a swarm that admits by invite only: whoever knows its current secret.

The owner is the node that began the run. It is named in the invite and not in the recipe, so a recipe can be written
anywhere. The owner signs a `MemberList`, which holds the secret. The first list may also admit holders of the recipe's file.
To remove somebody, it signs a list with a new secret, which members hand only to the keys that the list confirms.
As with rosters, the highest number wins. One list holds for all recipes of a run.

An owner whose home comes from a backup may sign a list without knowing of an earlier removal. A member that knows of it keeps
its own list, and shows it to the owner, who then signs one with the removals of both.
"""

import contextlib
import secrets
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.errors import BadSignature, ConfigError, PeerError
from p2prl.network.meeting import SECRET_BYTES
from p2prl.records import MAX_FOLLOWED, MAX_MEMBERS, MemberList
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.identity import Identity, friendly_name, unique_name
from p2prl.runtime.paths import Home, replace_file

MAX_PEERS = 4096


class Ticket(msgspec.Struct, frozen=True):
    """The part of an invite that admits: the owner's peer id, and the number and secret of one of its lists."""

    owner: str = ""
    number: int = 0
    secret: bytes = b""

    def __repr__(self) -> str:
        return f"Ticket({self.owner!r}, {self.number})"


def file_secret(key: bytes, root: bytes) -> bytes:
    """Return what a file's admission key proves in one run. Members learn this, so it must not admit to other runs."""
    return blake3(key + root, derive_key_context="p2prl admission by file 1").digest(SECRET_BYTES) if key else b""


def _overlooks(later: MemberList, earlier: MemberList) -> bool:
    """Whether a list was signed without knowledge of another. Those of releases before 0.8.0 don't tell."""
    return (
        min(later.follows, default=later.number) < earlier.number < later.number and earlier.number not in later.follows
    )


class Admission:
    """A ticket, and the peers that have proved its secret. By itself it serves a visitor that keeps nothing."""

    def __init__(self, ticket: Ticket) -> None:
        self.ticket = ticket
        self.signed = b""  # the newest list
        self.file_secret = b""
        self.confirmed = frozenset[str]()
        self.removed = frozenset[str]()
        self.proven = BoundedDict[str, None](MAX_PEERS)
        self.refusals = BoundedDict[str, int](MAX_PEERS)  # the number that each peer with another secret claims

    def knows(self, peer: str) -> bool:
        """Whether the peer is a member, also if it has not proved the secret since this node started."""
        return False

    def refresh(self) -> None:
        """Adopt what a command has written. A visitor has no home for that."""

    def take(self, data: bytes) -> None:
        """Adopt a signed list if it is newer. A visitor has no use for one."""


class Members(Admission):
    """A home's membership in the run `root`. The daemon and commands share it through files. Writes raise StoreError."""

    def __init__(self, home: Home, root: bytes) -> None:
        super().__init__(Ticket())
        self._home = home.of(root)
        self._root = root
        self._list: MemberList | None = None
        self._conflicting: MemberList | None = None
        self._is_saved = True
        self._met_path = self._home.members.with_suffix(".met")
        self._unpinned_path = self._home.members.with_suffix(".unpinned")
        # Each member's name, and the number of the last secret that it proved.
        self._met = _read(self._met_path, dict[str, tuple[str, int]]) or {}
        self.refresh()

    @property
    def owner(self) -> str:
        return self.ticket.owner

    @property
    def meeting_secret(self) -> bytes:
        return self._list.meeting_secret if self._list else b""

    @property
    def has_had_members(self) -> bool:
        return bool(self._met or self.removed or self.confirmed - {self.owner})

    def known(self) -> dict[str, str]:
        """Return the names, by peer id, of those whom the list confirms or who have joined since, without the owner."""
        joined = {peer for peer, (_, number) in self._met.items() if number == self.ticket.number}
        peers = sorted((joined | self.confirmed) - {self.owner})
        return {peer: self._met[peer][0] if peer in self._met else friendly_name(peer) for peer in peers}

    def knows(self, peer: str) -> bool:
        return peer in self.known()

    def shuts_out(self, peer: str) -> bool:
        """Whether the owner has removed the peer, or has replaced the secret without confirming it."""
        is_replaced = self._list is not None and bool(self._list.follows or self._list.removed)
        if peer in self.removed or not is_replaced:
            return peer in self.removed
        _, number = self._met.get(peer, ("", 0))
        return not (peer in self.confirmed or peer in self.proven or number == self.ticket.number)

    def ever_known(self) -> dict[str, str]:
        """Like `known`, with those who were removed or not confirmed, and with the owner if that is another node."""
        met = {peer: name for peer, (name, _) in self._met.items()}
        return {peer: friendly_name(peer) for peer in self.removed} | met | self.known()

    def former(self) -> dict[str, str]:
        """Return the names, by peer id, of the members that are shut out now."""
        return {peer: name for peer, name in self.ever_known().items() if peer != self.owner and self.shuts_out(peer)}

    def remember(self, names: Mapping[str, str]) -> None:
        """Note those of these peers that have proved the secret, so that the owner can confirm them while they are away."""
        met = self._met | {peer: (name, self.ticket.number) for peer, name in names.items() if peer in self.proven}
        if len(met) > MAX_MEMBERS:  # a flood of keys displaces no earlier member
            current = sorted(met, key=lambda peer: peer not in self.confirmed and met[peer][1] != self.ticket.number)
            met = {peer: met[peer] for peer in current[:MAX_MEMBERS]}
        if met != self._met:
            replace_file(self._met_path, codec.encode(met))
            self._met = met

    def refresh(self) -> None:
        """Adopt what a command has written, and save what a full disk has refused."""
        ticket, signed = _read(self._home.members, tuple[Ticket, bytes]) or (Ticket(), b"")
        if ticket.owner and (not self.owner or (ticket.owner == self.owner and ticket.number > self.ticket.number)):
            with contextlib.suppress(PeerError):
                self._use(ticket, signed)
        if not self._is_saved:
            self._save()

    def take(self, data: bytes) -> None:
        """Raises PeerError unless the owner signed it. A removal holds at once, even if it can't be saved."""
        if data == self.signed:
            return
        record = self._verified(data, self.owner)
        if self._list and (_overlooks(record, self._list) or _overlooks(self._list, record)):
            self._conflicting = record
        elif record.number >= self.ticket.number and record.number > self._signed_number:
            self._use(Ticket(self.owner, record.number, record.secret), data)
            self._save()

    def accept(self, ticket: Ticket) -> None:
        """Use the ticket of an invite. One that is known to be replaced changes nothing, since scripts keep old invites."""
        is_same_owner = ticket.owner == self.owner
        if not is_same_owner or ticket.number > self._signed_number:
            self._use(ticket, self.signed if is_same_owner else b"")
            self._save()

    def found(
        self,
        owner: Identity,
        now: float,
        meeting_secret: bytes,
        keep: Collection[str] = (),
        remove: Collection[str] = (),
        file_secret: bytes = b"",
    ) -> None:
        """Become the owner."""
        self.mark_pinned()
        self._sign(owner, now, meeting_secret or secrets.token_bytes(SECRET_BYTES), keep, remove, file_secret)

    def reconcile(self, me: Identity, now: float) -> bool:
        """As the owner, keep only those whom a conflicting list confirms too. Return whether there was such a list."""
        other = self._conflicting
        if other is None or me.peer_id != self.owner:
            return False
        keep = self.confirmed & {*other.confirmed}
        self.replace_secret(me, max(now, other.number + 1), keep, other.removed, (*other.follows, other.number))
        self._conflicting = None
        return True

    def replace_secret(
        self, owner: Identity, now: float, keep: Collection[str], remove: Collection[str], merged: Collection[int] = ()
    ) -> None:
        """Give a new secret to `keep` alone. The keys `remove` are refused even with it. Raises ConfigError."""
        self.check_owner(owner.peer_id)
        before = self._list.removed if self._list else ()
        removed = [peer for peer in dict.fromkeys((*before, *remove)) if peer not in keep and peer != self.owner]
        unpinned = self.unpinned() | ({*self.known(), *remove} - {*keep, self.owner})
        replace_file(self._unpinned_path, codec.encode((self.ticket.number, sorted(unpinned))))
        follows = sorted({*(self._list.follows if self._list else ()), self.ticket.number, *merged})
        self._sign(owner, now, self.meeting_secret, keep, removed[-MAX_MEMBERS:], follows=follows[-MAX_FOLLOWED:])

    def unpinned(self) -> frozenset[str]:
        """Return, at the owner, the members that were shut out since it last pinned a version.

        They count only once their secret is replaced here, or they would be sent the pin. Release 0.6.0 never pinned.
        """
        old_number, peers = _read(self._unpinned_path, tuple[int, frozenset[str]]) or (0, self.removed)
        return peers if self.ticket.number > old_number else frozenset()

    def mark_pinned(self) -> None:
        old_number, _ = _read(self._unpinned_path, tuple[int, frozenset[str]]) or (0, ())
        if not old_number or self.ticket.number > old_number:  # otherwise a command has just removed somebody else
            replace_file(self._unpinned_path, codec.encode((0, ())))

    def check_owner(self, peer: str) -> None:
        if not self.owner:
            raise ConfigError(f"this swarm has not run in this home. Start it first: {self._home.command} run")
        if peer != self.owner:
            raise ConfigError(
                f"only the swarm's owner can do that. That is {unique_name(self.owner)}. If its key is lost, "
                f"offer the members to take over: {self._home.command} swarm revoke {self.owner}"
            )

    def _sign(
        self,
        owner: Identity,
        now: float,
        meeting_secret: bytes,
        keep: Collection[str],
        removed: Collection[str],
        file_secret: bytes = b"",
        follows: Collection[int] = (),
    ) -> None:
        confirmed = sorted({owner.peer_id, *keep})
        if len(confirmed) > MAX_MEMBERS:
            raise ConfigError(
                f"at most {MAX_MEMBERS - 1} members can stay. Keep fewer, and send the rest the new invite"
            )
        record = MemberList(
            number=max(self.ticket.number + 1, int(now)),  # so that a home from a backup still signs the newest
            secret=secrets.token_bytes(SECRET_BYTES),
            meeting_secret=meeting_secret,
            confirmed=tuple(confirmed),
            removed=tuple(removed),
            file_secret=file_secret,
            follows=tuple(follows),
        )
        state = Ticket(owner.peer_id, record.number, record.secret), codec.sign_record(record, owner, self._root)
        replace_file(self._home.members, codec.encode(state))
        self._use(*state)

    @property
    def _signed_number(self) -> int:
        return self._list.number if self._list else 0

    def _verified(self, data: bytes, owner: str) -> MemberList:
        signed = codec.verify_record(data, MemberList, self._root)
        if signed.signer != owner:
            raise BadSignature(f"a list of members that {signed.signer} signed, not the owner")
        return signed.record

    def _use(self, ticket: Ticket, signed: bytes) -> None:
        record = self._verified(signed, ticket.owner) if signed else None
        if ticket != self.ticket:
            self.proven.clear()
            self.refusals.clear()
        self.ticket = ticket
        self.signed = signed
        self._list = record
        current = record if record and record.number == ticket.number else None
        self.confirmed = frozenset(current.confirmed if current else ())
        self.removed = frozenset(current.removed if current else ())
        self.file_secret = current.file_secret if current else b""
        for peer in self.removed:
            self.proven.pop(peer, None)

    def _save(self) -> None:
        self._is_saved = False
        replace_file(self._home.members, codec.encode((self.ticket, self.signed)))
        self._is_saved = True


def _read[T](path: Path, kind: type[T]) -> T | None:
    try:
        return msgspec.msgpack.decode(path.read_bytes(), type=kind)
    except OSError, ValueError, msgspec.MsgspecError:
        return None
