"""Publish this node's signed `PeerInfo` record, and collect those of its peers.

The directory is one DHT key with the records of all voters (nodes that elect the leader) and MAX_LISTED others, so its
cost does not grow with the swarm. It is read to find the first peers, and rarely later. Otherwise records travel by RPC:
when a peer is first met, and when its ping reply names a newer one. A learner that pauses or resumes gossips its record.
A node that stops does so too, with `leaves` set; that is its goodbye.

A record with our own peer id from another run is believed only if that run replies at its address.
"""

import asyncio
import contextlib
import math
from collections.abc import Awaitable, Callable, Collection

import msgspec
from blake3 import blake3

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, P2prlError, PeerError, PreflightFailed
from p2prl.peers import neighbours
from p2prl.peers.membership import RecordOutcome
from p2prl.peers.store import Peers
from p2prl.records import Hello, PeerInfo, Version
from p2prl.runtime import codec

DIRECTORY = "members"
RECORD = "record"
TTL_S = 600.0
RENEW_S = 500.0
FIRST_PAUSE_S = 2.0  # between two readings of the directory, doubled with each
READ_S = 30.0
READ_BYTES_PER_S = 10.0  # p2pd moves about 20 times as much, since as many peers answer
SETTLED_FACTOR = 4.0  # times the pause, for a node that has its neighbours and does not vote
MAX_LISTED = 32  # each reading moves the whole list several times
URGENT_RENEW_S = 5.0  # the record of a learner that pauses or resumes is renewed this soon
NEWCOMER_S = 60.0  # of two nodes with one identity the newcomer gives way
GOODBYE_S = 1.0  # the longest delay of a stop
NUM_TOLD = 8  # peers that get a goodbye by a call as well


class RecordExchange:
    """`held` is the version that this node serves; `probe` asks an address of our own peer id who answers there."""

    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        held: Callable[[], Version],
        probe: Callable[[str], Awaitable[Hello | None]],
        on_fatal: Callable[[P2prlError], None],
    ) -> None:
        self._context = context
        self._peers = peers
        self.held = held
        self._probe = probe
        self._on_fatal = on_fatal
        self._started_at = context.now()
        self._own_info: PeerInfo | None = None  # our record without its model version, which travels in pings
        self.sequence = 0  # rises when that changes
        self._published_at = -math.inf
        self._has_only_copy = False  # whether the record was published while no peer was connected
        self._ticket = context.members and context.members.ticket  # whose secret encrypts the published record
        self._was_working = True  # False if the last published record said that this node is paused
        self._records: dict[str, bytes] = {}  # as last read from the directory
        self._read_at = -math.inf
        self._read_pause_s = FIRST_PAUSE_S
        self._stale_boots: set[bytes] = set()
        context.transport.serve(RECORD, self._on_request)
        context.transport.subscribe(RECORD, self._on_gossip)

    async def refresh(self) -> None:
        """Read the directory and renew our record when due. Read first, or we overwrite that of a duplicate node."""
        context = self._context
        own_info = self._peers.describe(Version(0, 0, codec.ZERO_HASH))
        if own_info != self._own_info:
            self._own_info = own_info
            self.sequence += 1
        if context.members and context.members.ticket != self._ticket:
            self._ticket = context.members.ticket
            self._published_at = -math.inf
        if self._has_only_copy and not self._peers.live().isdisjoint(self._peers.infos()):
            # hivemind passes its records on to the first peer, but that is often a visitor with a throwaway key.
            self._published_at = -math.inf
        if context.now() - self._read_at >= self._pause_s():
            await self._read()
        is_urgent = context.can_learn and self._was_working != (context.pause.current is None)
        if self._is_listed() and is_due(context.now(), self._published_at, is_urgent):
            await self.publish()

    def _pause_s(self) -> float:
        """Return the time between two readings. All nodes read from the same few holders, so most must read rarely."""
        context = self._context
        if len(self._peers.live()) <= 1:
            return min(self._read_pause_s, READ_S)
        if context.rosters.may_learn(context.me):
            return self._read_pause_s
        is_settled = len(self._peers.live()) >= neighbours.num_wanted(context.pause.is_resting)
        min_factor = SETTLED_FACTOR if is_settled else 1.0
        # Position * members estimates our rank: the further from being listed, the rarer the reads.
        return self._read_pause_s * max(min_factor, _hash_position(context.me) * self._peers.num_members() / MAX_LISTED)

    def _is_listed(self) -> bool:
        context = self._context
        return context.rosters.may_learn(context.me) or is_listed(context.me, self._others_listed())

    def _others_listed(self) -> list[str]:
        """Return the peers of the directory that don't vote."""
        return [
            peer for peer in self._records if not self._context.rosters.may_learn(peer) and peer != self._context.me
        ]

    async def publish(self) -> None:
        """Renew our directory record; if no peer stored it, it is published again in the next round."""
        is_working = self._context.pause.current is None
        signed = self._signed()
        transport = self._context.transport
        try:
            if await transport.put(DIRECTORY, signed, ttl_s=TTL_S):
                self._has_only_copy = not await transport.peers()
                self._published_at = self._context.now()
                if self._was_working != is_working and self._context.can_learn:
                    await transport.publish(RECORD, signed)
                self._was_working = is_working
        except PeerError as error:
            self._context.log.blame(error)

    async def say_goodbye(self) -> None:
        """Tell the swarm that this node stops. Waiting for the calls also gives the gossip time to leave."""
        context = self._context
        # Without addresses it fits into gossip.
        goodbye = msgspec.structs.replace(self._peers.describe(self.held()), addresses=(), leaves=True)
        signed = context.sign_record(goodbye)
        with contextlib.suppress(PeerError, TimeoutError):
            async with asyncio.timeout(GOODBYE_S):
                await context.transport.publish(RECORD, signed)
                connected = sorted(await context.transport.peers() & self._peers.known())
                told = sorted(connected, key=context.rosters.may_learn, reverse=True)[:NUM_TOLD]
                await asyncio.gather(*(self._tell(peer, signed) for peer in told))

    async def _tell(self, peer: str, goodbye: bytes) -> None:
        with contextlib.suppress(PeerError):
            await self._context.transport.call(peer, RECORD, goodbye, timeout_s=GOODBYE_S)

    def _signed(self) -> bytes:
        return self._context.sign_record(self._peers.describe(self.held(), self.sequence))

    async def ask(self, peer: str) -> None:
        """Fetch a peer's record. Raises PeerError."""
        await self._add(peer, await self._context.transport.call(peer, RECORD, b"", timeout_s=3.0), is_reply=True)

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        if body:
            self._on_gossip(peer, body)
            return b""
        self._peers.heard(peer)
        return self._signed()

    def _on_gossip(self, publisher: str, data: bytes) -> None:
        info = self._verified(publisher, data)
        if info.leaves:
            self._peers.left(info)
        else:
            self._peers.record(info)

    async def _read(self) -> None:
        context = self._context
        self._read_at = context.now()
        try:
            records = await context.transport.get(DIRECTORY)
        except PeerError as error:
            context.log.blame(error)
            return
        self._read_pause_s = pause_s(self._read_pause_s, sum(map(len, records.values())))
        before = self._records
        self._records = records
        others = self._others_listed()
        self._peers.directory_counted(len(records) - len(others) + estimate(others), records)
        for peer, data in records.items():
            if before.get(peer) == data:
                continue  # verified before
            try:
                await self._add(peer, data)
            except PeerError as error:
                context.log.blame(error, peer)

    def _verified(self, peer: str, data: bytes) -> PeerInfo:
        info = codec.verify_record(data, PeerInfo, self._context.swarm, owner=lambda info: info.peer_id).record
        if info.peer_id != peer:
            raise BadRecord("the record is another peer's", peer=peer)
        return info

    async def _add(self, peer: str, data: bytes, *, is_reply: bool = False) -> None:
        info = self._verified(peer, data)
        if self._peers.record(info, is_reply=is_reply) is RecordOutcome.CLASH:
            await self._check_clash(info)

    async def _check_clash(self, info: PeerInfo) -> None:
        """Another run of our identity counts only if its address answers with it: a stale record stops nobody."""
        if info.boot_id in self._stale_boots:
            return
        mine = set(self._context.transport.addresses())
        for address in info.addresses:
            hello = None if address in mine else await self._probe(address)
            if hello is None or (hello.peer_id, hello.boot_id) != (self._context.me, info.boot_id):
                continue
            text = f"this identity runs elsewhere too, at {address}"
            if self._context.now() - self._started_at < NEWCOMER_S:
                fix = "Two nodes with one identity disturb each other: stop that one, or give this one a home and identity"
                self._on_fatal(PreflightFailed(f"{text}. {fix} of its own (--home)"))
            else:
                self._context.log.notice("same_identity", text, "stop that node")
            return
        self._stale_boots.add(info.boot_id)


def is_due(now: float, published_at: float, is_urgent: bool) -> bool:
    """Whether to renew our record: in time before it expires, and soon after a pause or resume."""
    return now - published_at >= (URGENT_RENEW_S if is_urgent else RENEW_S)


def _hash_position(peer: str) -> float:
    """Map a peer id uniformly to [0, 1). The non-voters with the lowest positions are listed in the directory."""
    return int.from_bytes(blake3(peer.encode()).digest(length=8)) / 2**64


def is_listed(me: str, others: Collection[str]) -> bool:
    """Whether a peer that does not vote belongs into the directory beside these others."""
    return sum(_hash_position(peer) < _hash_position(me) for peer in others) < MAX_LISTED


def estimate(listed: Collection[str]) -> int:
    """Estimate the number of non-voters from the listed ones, as a k-minimum-values sketch does."""
    if len(listed) < MAX_LISTED:
        return len(listed)
    return round(MAX_LISTED / sorted(map(_hash_position, listed))[MAX_LISTED - 1])


def pause_s(before_s: float, num_bytes: int) -> float:
    """Return the time until the directory is read again, after a reading of `num_bytes`."""
    return max(min(2 * before_s, READ_S), num_bytes / READ_BYTES_PER_S)
