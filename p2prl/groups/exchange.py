"""Exchange rollout groups with peers: announce them, deliver small ones, pull and serve the bodies of the others.

A group's header is announced first, and its body (the signed group) is pulled later. Only the validators, which are the
leader and the standby, receive announcements, and they pull no more at a time than they can check. A worker repeats the
announcement of its waiting groups periodically, and at once to a new leader. Digests (lists of known id prefixes) find the
groups that were still missed.

Small bodies are sent with their first announcement, which saves a call, but queue like those that are pulled. A pull has no
time limit while its bytes keep coming, so a slow uplink only delays a worker's groups.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Callable, Sequence
from collections.abc import Set as AbstractSet
from itertools import islice
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, PeerError, TooLarge, Unreachable
from p2prl.groups import pull_queue
from p2prl.groups.admission_loop import AdmissionLoop
from p2prl.groups.reward_queue import RewardExchange
from p2prl.groups.store import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.leadership.store import Leadership
from p2prl.network.limits import NEWCOMER_ONE_IN
from p2prl.peers.store import Peers
from p2prl.records import Announcement, Count, GroupHeader, Hash, PeerId, Version, Wire
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.tasks import TaskSet
from p2prl.versions.store import Versions

DIGEST_S = 3.0
DIGEST_BYTES_PER_S = 500  # a long digest is sent less often
MAX_ASKED = 64  # peers that a new leader asks for digests at once
MAX_OFFERS = 256
MAX_PREFIXES = 4096


class DigestRequest(Wire, frozen=True):
    prefixes: tuple[bytes, ...]


class Offer(Wire, frozen=True):
    worker: PeerId
    header: GroupHeader


class DigestReply(Wire, frozen=True):
    """Groups that the caller lacks, and this node's head, which may be better than that of a leader that was cut off."""

    offers: tuple[Offer, ...]
    head: Version | None = None
    manifest_id: Hash = codec.ZERO_HASH
    num_groups: Count = 0


class Digests:
    """Finds groups whose announcement was missed: a validator sends a digest of its groups, and a peer offers others."""

    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        source: random.Random,
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._groups = groups
        self._random = source
        self._digest_at = 0.0
        self._asked_term = 0  # the last term that we led and in which we asked all peers for digests
        context.transport.serve("digest", self._on_digest)

    def due(self) -> list[tuple[str, bytes]]:
        """Return the peers that a validator asks now, with its digest: two random ones, or all for a new leader."""
        if not self._leadership.stands_by() or (self._context.now() < self._digest_at and not self.is_new_leader()):
            return []
        others = self._peers.others()
        chosen = others[:MAX_ASKED] if self.is_new_leader() else self._random.sample(others, min(2, len(others)))
        if self._leadership.leads:
            self._asked_term = self._leadership.term
        body = codec.encode(DigestRequest(self._groups.pulls.digest(MAX_PREFIXES)))
        self._digest_at = self._context.now() + len(body) / DIGEST_BYTES_PER_S
        return [(peer, body) for peer in chosen]

    def is_new_leader(self) -> bool:
        return self._leadership.leads and self._leadership.term != self._asked_term

    async def ask(self, peer: str, body: bytes, max_bytes: int) -> None:
        """Take the peer's offers of groups up to `max_bytes`, and its head."""
        try:
            reply = codec.decode(await self._context.transport.call(peer, "digest", body, timeout_s=3.0), DigestReply)
        except PeerError as error:
            self._context.log.blame(error, peer)
            return
        self._peers.heard(peer)
        for offer in reply.offers:
            if offer.header.content_bytes <= max_bytes:
                self._groups.pulls.announced(peer, offer.worker, (offer.header,), self._context.now())
        versions = self._versions
        if reply.head is not None and versions.may_be_better(reply.manifest_id, reply.num_groups, reply.head):
            versions.heard_of(reply.manifest_id, peer)

    async def _on_digest(self, peer: str, body: bytes) -> bytes:
        request = codec.decode(body, DigestRequest)
        self._peers.heard(peer)
        versions = self._versions
        # A node that follows no versions never learns that its groups are used or too old, and would offer them forever.
        missing = () if self._context.pause.saves_traffic else self._groups.pulls.missing(request.prefixes)
        offers = tuple(Offer(worker, header) for worker, header in islice(missing, MAX_OFFERS))
        return codec.encode(DigestReply(offers, versions.head, versions.head_id, versions.num_groups))


ANNOUNCE = "announce"  # an RPC method
DELIVER = "announce/group"  # the same with bodies, whose bytes count as those of groups
PULLS = b"pulls"  # a validator's reply if it has a download cap: it wants to pull, since deliveries bypass the cap
QUARANTINED = b"quarantined"  # the reply to a worker whose groups are not pulled
HEADERS_PER_ANNOUNCEMENT = 8
SMALL_BYTES = 4096  # the largest body that is delivered with its announcement
MAX_DELIVERED = 512  # delivered bodies that may wait in memory
REANNOUNCE_S = 15.0  # between two announcements of the same waiting groups; doubles each time
MAX_REANNOUNCE_S = 120.0
RETRY_S = 2.0  # after an announcement that did not arrive
TICK_S = 0.25
PULL_LIMIT = 256
PULL_S = 60.0  # a pull times out unless it receives MIN_PROGRESS_BYTES in this time
MIN_PROGRESS_BYTES = 4096
ITEM_BYTES = 16 * 2**10  # chunk size of a body's stream: small, so that a slow connection shows progress too
SLOW_S = 4.0  # after this time, a pull that still makes progress frees its slot in the queue
MAX_SLOW = 128  # such pulls at a time, a quarter of them from new keys; further ones end after PULL_S
MAX_SLOW_PER_PEER = 8  # of one peer, or of the new keys of one network
ITEM_S = 30.0


class Delivery(Wire, frozen=True):
    """An announcement with the signed group of each header."""

    announcement: Announcement
    bodies: tuple[Annotated[bytes, Meta(max_length=SMALL_BYTES)], ...]


class GroupsRequest(Wire, frozen=True):
    ids: tuple[Hash, ...]


class GroupExchange:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        admission: AdmissionLoop,
        verdicts: Verdicts,
    ) -> None:
        self._context = context
        self._peers = peers
        self._leadership = leadership
        self._groups = groups
        self._admission = admission
        self._verdicts = verdicts
        self.rewards = RewardExchange(context, leadership, groups)
        self._wake = asyncio.Event()
        self._tasks = TaskSet()
        self._random = random.Random(context.me)
        self._reannounce_s = REANNOUNCE_S
        self._digests = Digests(context, peers, versions, leadership, groups, self._random)
        self._validators = frozenset[str]()  # peers that know of our groups
        self._slow: dict[pull_queue.Pull, bool] = {}  # slow pulls in progress -> whether the peer is a new worker
        self._pull_only = set[str]()  # validators that want no deliveries
        # Bodies by (worker, group id). The oldest are evicted, and then pulled instead.
        self._delivered = BoundedDict[tuple[str, Hash], bytes](MAX_DELIVERED)
        context.transport.serve(ANNOUNCE, self._on_announcement)
        context.transport.serve(DELIVER, self._on_delivery)
        context.transport.serve_stream("group", self._serve_groups)

    async def run(self) -> None:
        """Start pulls, announce waiting groups again, exchange digests, send verdicts."""
        context = self._context
        next_digest = self._context.now() + self._random.uniform(0, DIGEST_S)
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), TICK_S)
            self._wake.clear()
            self._start_pulls()
            self._announce_to_new_validators()
            now = context.now()
            if now >= self._groups.outbox.announce_at:
                fresh_s = REANNOUNCE_S / 2 if self._groups.outbox.announce_at else 0.0
                self._reannounce_s = min(2 * self._reannounce_s, MAX_REANNOUNCE_S)
                self._groups.outbox.announce_again_at(now + self._reannounce_s * self._random.uniform(0.75, 1.25))
                self._announce_again(fresh_s)
            if now >= next_digest or self._digests.is_new_leader():
                next_digest = now + DIGEST_S
                self._groups.expire()
                for peer, body in self._digests.due():  # in parallel: a silent peer delays no other
                    self._tasks.start(self._ask_digest(peer, body), f"digest of {peer}")
            self._verdicts.send()

    async def stop(self) -> None:
        await end_tasks(self._tasks)

    async def _ask_digest(self, peer: str, body: bytes) -> None:
        await self._digests.ask(peer, body, self._admission.max_bytes)
        self._wake.set()

    # -- announcements ----------------------------------------------------------------------------------------------

    def announce(self, headers: Sequence[GroupHeader], validators: AbstractSet[str] | None = None) -> None:
        """Announce groups of this node to the peers that validate them, the leader and the standby."""
        self._reannounce_s = REANNOUNCE_S
        self._groups.outbox.announce_again_at(min(self._groups.outbox.announce_at, self._context.now() + REANNOUNCE_S))
        self._announce_to(headers, self._validators if validators is None else validators, are_new=validators is None)

    def _announce_to(self, headers: Sequence[GroupHeader], validators: AbstractSet[str], are_new: bool = False) -> None:
        for validator in sorted(validators):
            self._tasks.start(self._announce(validator, headers, are_new), f"announce groups to {validator}")

    async def _announce(self, validator: str, headers: Sequence[GroupHeader], are_new: bool) -> None:
        context = self._context
        is_capped = context.transport.rates[0] is not None  # calls would not wait for the upload cap
        delivers = are_new and not is_capped and all(header.content_bytes <= SMALL_BYTES for header in headers)
        for start in range(0, len(headers), HEADERS_PER_ANNOUNCEMENT):
            record = Announcement(context.me, tuple(headers[start : start + HEADERS_PER_ANNOUNCEMENT]))
            try:
                if delivers and validator not in self._pull_only:
                    await self._deliver(validator, record)
                else:
                    await self._call(validator, ANNOUNCE, record)
            except PeerError as error:
                context.log.blame(error, validator)
                await asyncio.sleep(RETRY_S)
                self._validators -= {validator}  # so that all waiting groups are announced to this peer again
                return

    async def _deliver(self, validator: str, record: Announcement) -> None:
        """Announce groups with their bodies. Raises PeerError."""
        bodies = tuple(self._groups.body(header.id) or b"" for header in record.headers)
        if await self._call(validator, DELIVER, Delivery(record, bodies)) == PULLS:
            self._pull_only.add(validator)

    async def _call(self, validator: str, method: str, record: Wire) -> bytes:
        reply = await self._context.transport.call(validator, method, codec.encode(record))
        if validator == self._leadership.leader:
            self._groups.outbox.leader_replied(validator, reply == QUARANTINED)
        return reply

    def _announce_to_new_validators(self) -> None:
        """A paused node has no validators, so it announces nothing until it resumes, and then all that waits."""
        context = self._context
        before = self._validators
        self._validators = self._leadership.validators() - {context.me} if context.pause.uploads else frozenset[str]()
        self._pull_only &= self._validators
        if new := self._validators - before:
            self.announce([row.header for row in self._groups.own_waiting()], new)

    def _announce_again(self, fresh_s: float) -> None:
        """Announce the waiting groups but those of the last `fresh_s` seconds, which were announced when they were made."""
        now = self._context.unix()  # a group from the future means that the clock was set back
        older = [row.header for row in self._groups.own_waiting() if not now - fresh_s < row.made_at <= now]
        self._announce_to(older, self._validators)

    async def _on_announcement(self, peer: str, body: bytes) -> bytes:
        self._accept_from(peer, codec.decode(body, Announcement))
        return QUARANTINED if self._context.trust.standing(peer).is_quarantined else b""

    async def _on_delivery(self, peer: str, body: bytes) -> bytes:
        delivery = codec.decode(body, Delivery)
        self._accept_from(peer, delivery.announcement)
        if self._context.trust.standing(peer).is_quarantined:
            return QUARANTINED
        if self._leadership.stands_by():
            for header, data in zip(delivery.announcement.headers, delivery.bodies, strict=False):
                self._delivered[peer, header.id] = data if len(data) == header.content_bytes else b""
        return PULLS if self._context.transport.rates[1] else b""

    def _accept_from(self, peer: str, record: Announcement) -> None:
        if record.worker != peer:
            raise BadRecord("announced groups of another peer", peer=peer)
        self._accept(record)

    def _accept(self, record: Announcement) -> None:
        self._peers.heard(record.worker)
        if not self._context.trust.standing(record.worker).is_quarantined:
            new = self._groups.pulls.heard(record, self._context.now())
            if num_known := len(record.headers) - len(new):
                self._context.measures.metrics.gossip_duplicates.inc(num_known)
                self._verdicts.repeat_refusals(record.worker, (header.id for header in record.headers))
            self._wake.set()

    # -- bodies -----------------------------------------------------------------------------------------------------

    def _start_pulls(self) -> None:
        if self._leadership.stands_by() and not (self._context.pause.disk_full or self._leadership.is_far_ahead()):
            busy = {pull.peer for pull in self._slow}
            trust = self._context.trust
            for pull in self._groups.pulls.to_pull(
                self._context.now(), PULL_LIMIT, lambda peer: trust.standing(peer).is_new, trust.limit_key, busy
            ):
                self._tasks.start(self._pull(pull), f"pull from {pull.peer}")

    async def _pull(self, pull: pull_queue.Pull) -> None:
        log = self._context.log
        max_bytes = self._admission.max_bytes
        wanted = tuple(header.id for header in pull.headers if header.content_bytes <= max_bytes)
        if len(wanted) < len(pull.headers):
            log.blame(TooLarge(f"announced groups of more than {max_bytes} bytes"), pull.peer)
            self._groups.pulls.forget(header.id for header in pull.headers if header.content_bytes > max_bytes)
        try:
            async with asyncio.timeout(PULL_S) as deadline:
                await self._take_bodies(pull.peer, wanted, self._progress_callback(pull, deadline))
        except TimeoutError:
            log.blame(Unreachable(f"sent too little of the requested groups in {PULL_S:.0f} s"), pull.peer)
        except PeerError as error:
            log.blame(error, pull.peer)
        finally:
            self._slow.pop(pull, None)
            for group_id in wanted:  # this has no effect on those that arrived
                self._groups.pulls.failed(group_id, pull.peer, self._context.now())
        self._wake.set()

    def _progress_callback(self, pull: pull_queue.Pull, deadline: asyncio.Timeout) -> Callable[[int], None]:
        """Return a function that counts a pull's bytes, and moves its deadline while they keep coming."""
        began = self._context.now()
        num_new_bytes = 0

        def on_bytes(num_bytes: int) -> None:
            nonlocal num_new_bytes
            num_new_bytes += num_bytes
            if self._context.now() - began >= SLOW_S and self._mark_slow(pull) and num_new_bytes >= MIN_PROGRESS_BYTES:
                num_new_bytes = 0
                deadline.reschedule(asyncio.get_running_loop().time() + PULL_S)

        return on_bytes

    def _mark_slow(self, pull: pull_queue.Pull) -> bool:
        """Count a pull among the slow ones, if there is room."""
        if pull not in self._slow:
            is_new = self._context.trust.standing(pull.peer).is_new
            num_of_owner = [self._context.trust.limit_key(other.peer) for other in self._slow].count(
                self._context.trust.limit_key(pull.peer)
            )
            has_room = len(self._slow) < MAX_SLOW and num_of_owner < MAX_SLOW_PER_PEER
            if not has_room or (is_new and sum(self._slow.values()) >= MAX_SLOW // NEWCOMER_ONE_IN):
                return False
            self._slow[pull] = is_new
            self._groups.pulls.let_finish(header.id for header in pull.headers)
        return True

    async def _take_bodies(self, peer: str, ids: tuple[Hash, ...], on_bytes: Callable[[int], None]) -> None:
        delivered = {group_id: self._delivered.pop((peer, group_id), b"") for group_id in ids}
        for data in filter(None, delivered.values()):
            await self._admission.take(peer, data)
        if missing := tuple(group_id for group_id, data in delivered.items() if not data):
            async for data in self.bodies(peer, missing, on_bytes):
                await self._admission.take(peer, data)

    async def bodies(
        self, peer: str, ids: tuple[Hash, ...], on_bytes: Callable[[int], None] = lambda num_bytes: None
    ) -> AsyncIterator[bytes]:
        """Yield those of the signed groups that `peer` has."""
        max_bytes = self._admission.max_bytes
        parts = bytearray()
        body = codec.encode(GroupsRequest(ids))
        limit = (max_bytes + max_bytes // 1024 + 1) * len(ids) + 1024  # each item has a flag byte
        async for item in self._context.transport.stream(peer, "group", body, item_timeout_s=ITEM_S, max_bytes=limit):
            on_bytes(len(item))
            parts += item[1:]
            if len(parts) > max_bytes:
                raise TooLarge(f"sent a group of more than {max_bytes} bytes", peer=peer)
            if item[:1] == b"\x01":  # the last part of a body
                yield bytes(parts)
                parts.clear()

    async def _serve_groups(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        request = codec.decode(body, GroupsRequest)
        for group_id in request.ids[:64]:
            data = self._groups.body(group_id) or b""
            item_bytes = min(ITEM_BYTES, self._context.transport.up_item_bytes())
            for start in range(0, len(data), item_bytes):
                part = data[start : start + item_bytes]
                last = start + len(part) >= len(data)
                yield (b"\x01" if last else b"\x00") + part
