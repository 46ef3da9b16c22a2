"""The table of known peers: their liveness, their `PeerInfo` records from the DHT, their addresses.

Only a message (`heard`) makes a peer alive, since a DHT record may outlive its peer. A peer that gossips but replies to no
call is not live, as elections would wait for its vote; nor is a peer with an incompatible release. Voters, the nodes that
elect the leader, ping each other constantly, and others only now and then: a call costs 600 bytes. A peer that said goodbye
is not live either, until it starts again.

The table is bounded. Against Sybil attacks, new keys (peers without a record of good rollouts) get a quarter of it, with a
few slots for each IP network. A record with an older sequence number, or from an earlier run of its peer, is ignored.
"""

import heapq
from collections import Counter
from collections.abc import Callable, Iterator, Set
from enum import StrEnum

import msgspec

from p2prl.network.addresses import LAN
from p2prl.records import PeerInfo, Version
from p2prl.runtime import releases

RECOUNT_S = 1.0  # between two counts of the new peers
MAX_RECLASSIFIED = 64  # new peers that each count checks for having become proven: all would take milliseconds
RTT_WEIGHT = 0.2  # of a new sample in the moving average
# A boot id distinguishes the runs of a node that keeps its key.
KEPT_BOOTS = 4  # boot ids of earlier runs that are remembered for each peer


class MembershipRules(msgspec.Struct, frozen=True):
    alive_s: float = 5.0
    gone_s: float = 30.0
    stay_s: float = 600.0  # see `probable`
    forget_s: float = 3600.0  # a peer that was not heard for so long is removed, with its addresses
    max_peers: int = 1024
    max_new: int = 256  # of these, peers that are new in a swarm with a founder
    max_new_unknown: int = 64  # of these, peers whose own address we don't see
    max_new_in_network: int = 8
    greet_after_s: float = 1.5  # a peer that was not heard for so long is called
    greet_others_after_s: float = 20.0  # between two calls of a peer that does not vote
    min_greeted: int = 8  # per round; voters even if recently heard, to measure clock offsets and round trips
    greet_gone: int = 4  # peers called in each round that are gone
    mute_after: int = 2  # a peer is not live after so many unanswered calls in a row, even if it gossips
    farewell_s: float = 5.0  # messages that come this soon after a peer's goodbye were under way


class Liveness(StrEnum):
    ALIVE = "alive"
    SUSPECT = "suspect"
    GONE = "gone"


class RecordOutcome(StrEnum):
    """Result of `Membership.record`."""

    NEW = "new"  # first record of the peer
    UPDATED = "updated"
    OLD = "old"  # ignored: known or superseded
    FULL = "full"  # ignored: the table has `max_peers` live peers
    CLASH = "clash"  # our own peer id with another boot id: check its address before believing it
    OWN = "own"


class Member(msgspec.Struct, frozen=True):
    """One peer as we know it."""

    peer_id: str
    since: float  # when the peer was added
    heard_at: float | None = None
    info: PeerInfo | None = None
    rtt_s: float | None = None
    measured_at: float = float("-inf")  # of the last round trip
    old_boots: tuple[bytes, ...] = ()
    is_run_in_doubt: bool = False  # its record's boot id has changed, and the peer has not confirmed that
    num_unanswered: int = 0  # calls in a row without a reply
    outdated: releases.Outdated | None = None  # None where the peer speaks a wire schema of this release
    left_at: float | None = None  # when it said goodbye
    tokens_per_s: int | None = None  # that it generates, by its own word


class Membership:
    """The table of peers of one node. Holds no clock and no socket."""

    def __init__(
        self,
        me: str,
        boot_id: bytes,
        rules: MembershipRules | None = None,
        *,
        is_new: Callable[[str], bool],
        network_of: Callable[[str], str] = lambda peer: LAN,
        votes: Callable[[str], bool] = lambda peer: True,
    ) -> None:
        self.me = me
        self._is_new = is_new
        self._network_of = network_of
        self._votes = votes
        self._new = Counter[str]()  # new peers in the table that are not gone, by network, as of `_counted_at`
        self._counted_at = float("-inf")
        self._new_peers: dict[str, None] = {}  # the one that was classified longest ago first
        self._boot_id = boot_id
        self._rules = rules or MembershipRules()
        self._members: dict[str, Member] = {}
        self.num_changes = 0  # rises with every change of a record, so that results can be cached

    def heard(self, peer: str, now: float) -> bool:
        """Note a message or reply from `peer`. True when it was not alive before."""
        if peer == self.me:
            return False
        member = self._member(peer, now)
        if member is None:
            return False
        if member.left_at is not None and now - member.left_at < self._rules.farewell_s:
            return False
        was_alive = self._liveness(member, now) is Liveness.ALIVE
        self._members[peer] = msgspec.structs.replace(member, heard_at=now, left_at=None)
        return not was_alive

    def left(self, peer: str, boot_id: bytes, now: float) -> None:
        """Note the goodbye of a peer, unless it comes from another run than the one that is known."""
        member = self._members.get(peer)
        if member is not None and (member.info is None or member.info.boot_id == boot_id):
            self._members[peer] = msgspec.structs.replace(member, heard_at=now, left_at=now)

    def is_absent(self, peer: str, now: float) -> bool:
        """Whether the peer said goodbye, or is silent and does not answer. Many that are not live were merely not called."""
        member = self._members.get(peer)
        if member is None:
            return False
        is_mute = member.num_unanswered >= self._rules.mute_after
        return member.left_at is not None or (is_mute and self._liveness(member, now) is not Liveness.ALIVE)

    def generates(self, peer: str, tokens_per_s: int | None) -> None:
        member = self._members.get(peer)
        if member is not None and member.tokens_per_s != tokens_per_s:
            self._members[peer] = msgspec.structs.replace(member, tokens_per_s=tokens_per_s)

    def has_slot(self, peer: str, now: float) -> bool:
        """Whether the table has a slot for this peer, given the limits on new keys in total and per IP network."""
        if peer in self._members or not self._is_new(peer):
            return True
        rules = self._rules
        network = self._network_of(peer)
        if now - self._counted_at >= RECOUNT_S:
            present = [
                each for each in self._new_peers if self._liveness(self._members[each], now) is not Liveness.GONE
            ]
            for each in present[:MAX_RECLASSIFIED]:
                del self._new_peers[each]
                if self._is_new(each):
                    self._new_peers[each] = None
            self._new = Counter(self._network_of(each) for each in present if each in self._new_peers)
            self._counted_at = now
        limit = {LAN: rules.max_new, "": rules.max_new_unknown}.get(network, rules.max_new_in_network)
        return self._new.total() < rules.max_new and self._new[network] < limit

    def record(self, info: PeerInfo, now: float, *, is_reply: bool = False) -> RecordOutcome:
        """Take a verified directory record, which may be our own.

        Boot ids have no order, so an earlier run's record that arrives late displaces the current one. The peer's own reply
        corrects that.
        """
        if info.peer_id == self.me:
            return RecordOutcome.OWN if info.boot_id == self._boot_id else RecordOutcome.CLASH
        member = self._member(info.peer_id, now)
        if member is None:
            return RecordOutcome.FULL
        known = member.info
        old_boots = member.old_boots
        if known is not None and known.boot_id == info.boot_id:
            if info.sequence <= known.sequence and not (is_reply and member.is_run_in_doubt):
                return RecordOutcome.OLD
        elif info.boot_id in old_boots and not is_reply:
            return RecordOutcome.OLD
        elif known is not None:
            old_boots = (*old_boots, known.boot_id)[-KEPT_BOOTS:]
            member = msgspec.structs.replace(member, left_at=None, is_run_in_doubt=True)
        if is_reply:
            member = msgspec.structs.replace(member, is_run_in_doubt=False)
        self._members[info.peer_id] = msgspec.structs.replace(
            member, info=info, old_boots=old_boots, outdated=releases.outdated(info.wire_schemas)
        )
        self.num_changes += 1
        return RecordOutcome.NEW if known is None else RecordOutcome.UPDATED

    def answered(self, peer: str, now: float) -> None:
        """Note that `peer` answered a call."""
        self.heard(peer, now)
        member = self._members.get(peer)
        if member is not None and member.num_unanswered:
            self._members[peer] = msgspec.structs.replace(member, num_unanswered=0)

    def unanswered(self, peer: str) -> None:
        """Note that a call to `peer` timed out."""
        member = self._members.get(peer)
        if member is not None:
            self._members[peer] = msgspec.structs.replace(member, num_unanswered=member.num_unanswered + 1)

    def measured(self, peer: str, rtt_s: float, now: float, held: Version | None = None) -> None:
        """Note a reply of `peer` after a round trip of `rtt_s`, and the version that it holds if it said so."""
        self.answered(peer, now)
        member = self._members.get(peer)
        if member is not None and member.info is not None and held is not None:
            info = msgspec.structs.replace(member.info, held=held)
            member = self._members[peer] = msgspec.structs.replace(member, info=info)
        if member is not None and rtt_s >= 0:
            smooth = rtt_s if member.rtt_s is None else member.rtt_s + RTT_WEIGHT * (rtt_s - member.rtt_s)
            self._members[peer] = msgspec.structs.replace(member, rtt_s=smooth, measured_at=now)

    def speaks(self, peer: str, wire_schemas: tuple[int, ...]) -> None:
        """Note the wire schemas that `peer` supports."""
        member = self._members.get(peer)
        if member is not None:
            self._members[peer] = msgspec.structs.replace(member, outdated=releases.outdated(wire_schemas))

    def outdated(self, now: float) -> frozenset[releases.Outdated]:
        """Return who must update p2prl before this node and all peers that are not gone can work together."""
        members = self._members.values()
        return frozenset(m.outdated for m in members if m.outdated and self._liveness(m, now) is not Liveness.GONE)

    def liveness(self, peer: str, now: float) -> Liveness:
        if peer == self.me:
            return Liveness.ALIVE
        member = self._members.get(peer)
        return Liveness.GONE if member is None else self._liveness(member, now)

    def live(self, now: float) -> frozenset[str]:
        """Return the peers that answer and were heard lately, and this node."""
        return frozenset([self.me, *self._answering(self._rules.gone_s, now)])

    def probable(self, now: float) -> frozenset[str]:
        """Return `live` with a longer timeout for non-voters, which are pinged too rarely to be known as live."""
        return frozenset(self._answering(self._rules.stay_s, now))

    def resting(self) -> frozenset[str]:
        return frozenset(peer for peer, member in self._members.items() if member.info and member.info.is_unneeded)

    def _answering(self, within_s: float, now: float) -> Iterator[str]:
        """Yield the peers heard within `alive_s`, and those that don't vote together with this node within `within_s`."""
        we_vote = self._votes(self.me)
        recent = now - self._rules.alive_s
        oldest = now - within_s
        for peer, member in self._members.items():
            if member.heard_at is None or member.heard_at < oldest or member.num_unanswered >= self._rules.mute_after:
                continue
            if member.left_at is not None:
                continue
            if member.outdated is None and (member.heard_at >= recent or not (we_vote and self._votes(peer))):
                yield peer

    def members(self) -> tuple[Member, ...]:
        """Return all known peers except this node, by peer id."""
        return tuple(self._members[peer] for peer in sorted(self._members))

    def known(self) -> Set[str]:
        return self._members.keys()

    def get(self, peer: str) -> Member | None:
        return self._members.get(peer)

    def infos(self) -> dict[str, PeerInfo]:
        """Return the newest directory record of each other peer that has one."""
        return {m.peer_id: m.info for m in self.members() if m.info is not None}

    def expire(self, now: float) -> tuple[str, ...]:
        """Remove and return the peers that were not heard for `forget_s`."""
        lost = tuple(m.peer_id for m in self.members() if now - _last_seen_at(m) > self._rules.forget_s)
        for peer in lost:
            self._remove(peer)
        return lost

    def to_greet(self, now: float, round_number: int) -> tuple[str, ...]:
        """Return the peers that a voter calls in this round: the longest silent first, then a few of those that are gone.

        Peers that were heard lately need no call, unless their record is missing, or they left the last call unanswered: only
        a reply makes them live again. In a large swarm, gossip and calls from other peers cover most of them.
        """
        rules = self._rules
        present = list[tuple[bool, float, str, bool]]()  # was ever heard, last seen, peer, needs a call
        gone = list[str]()
        for peer, member in self._members.items():
            if now - (seen_at := _last_seen_at(member)) > rules.gone_s:
                gone.append(peer)
            elif (votes := self._votes(peer)) or now - member.measured_at > rules.greet_others_after_s:
                is_due = votes and bool(seen_at < now - rules.greet_after_s or member.num_unanswered or not member.info)
                present.append((member.heard_at is not None, seen_at, peer, is_due))
        due = {*heapq.nsmallest(rules.min_greeted, present), *(each for each in present if each[-1])}
        num_gone = min(rules.greet_gone, len(gone))
        # A window that rotates through the gone peers; the doubled list lets it wrap around.
        start = (round_number * num_gone) % max(1, len(gone))
        return (*(peer for _, _, peer, _ in sorted(due)), *(2 * sorted(gone))[start : start + num_gone])

    def good_addresses(self, limit: int = 32) -> tuple[str, ...]:
        """Return addresses to save and dial at the next start, of peers that we heard ourselves.

        Directly connected peers come first, the last heard at the front, with one address of each before the second ones.
        """
        heard = [m for m in self.members() if m.heard_at is not None and m.info is not None]
        heard.sort(key=lambda m: (not self._network_of(m.peer_id), -_last_seen_at(m), m.peer_id))
        lists = [m.info.addresses for m in heard if m.info is not None]
        deepest = max((len(addresses) for addresses in lists), default=0)
        mixed = [addresses[i] for i in range(deepest) for addresses in lists if i < len(addresses)]
        return tuple(dict.fromkeys(mixed))[:limit]

    def _liveness(self, member: Member, now: float) -> Liveness:
        if member.heard_at is None or member.left_at is not None or now - member.heard_at > self._rules.gone_s:
            return Liveness.GONE
        votes_with_us = self._votes(member.peer_id) and self._votes(self.me)  # others are called too rarely to tell
        is_silent = votes_with_us and now - member.heard_at > self._rules.alive_s
        return Liveness.SUSPECT if is_silent else Liveness.ALIVE

    def _member(self, peer: str, now: float) -> Member | None:
        """Return the peer's entry, or make one. A full table drops a peer that was never heard, or the longest silent."""
        member = self._members.get(peer)
        if member is not None:
            return member
        if not self.has_slot(peer, now):
            return None
        if len(self._members) >= self._rules.max_peers:
            weakest = min(self._members.values(), key=lambda m: (m.heard_at is not None, _last_seen_at(m), m.peer_id))
            if self._liveness(weakest, now) is Liveness.ALIVE:
                return None
            self._remove(weakest.peer_id)
        member = self._members[peer] = Member(peer, now)
        if self._is_new(peer):
            self._new[self._network_of(peer)] += 1
            self._new_peers[peer] = None
        return member

    def _remove(self, peer: str) -> None:
        del self._members[peer]
        self._new_peers.pop(peer, None)
        self.num_changes += 1


def _last_seen_at(member: Member) -> float:
    return member.since if member.heard_at is None else member.heard_at
