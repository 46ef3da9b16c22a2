"""Exchanges groups with peers: announces them, offers them in digests, pulls and serves their bodies.

In: announcements, digests, headers of our own groups. Out: bodies to the admission loop.

Invariants: only the leader and the standby hear of groups and pull their bodies, no more at a time than they can judge. A
maker announces its waiting groups again, at once to a new leader, and digests find the groups that were missed.
"""

import asyncio
import contextlib
import random
from collections.abc import AsyncIterator, Coroutine, Sequence
from collections.abc import Set as AbstractSet
from itertools import islice

from p2prl import codec
from p2prl.errors import BadRecord, PeerError, TooLarge, Unreachable
from p2prl.groups import pull_queue
from p2prl.groups.admission_loop import AdmissionLoop
from p2prl.groups.ledger import Groups
from p2prl.groups.verdicts import Verdicts
from p2prl.here import Here
from p2prl.leadership.ledger import Leadership
from p2prl.peers.ledger import Peers
from p2prl.records import Announcement, Count, GroupHeader, Hash, PeerId, Version, Wire
from p2prl.supervisor import end_tasks
from p2prl.versions.ledger import Versions

ANNOUNCE = "announce"  # a call; a topic among releases before 0.2
HEADERS_PER_ANNOUNCEMENT = 8
AGAIN_S, MAX_AGAIN_S = 15.0, 120.0  # between two announcements of the same waiting groups, doubled with each
RETRY_S = 2.0  # after an announcement that did not arrive
TICK_S = 0.25
DIGEST_S, DIGEST_BYTES_PER_S = 3.0, 500  # a long digest is sent less often
PULL_LIMIT = 256
PULL_S = 60.0  # timeout of one request for bodies
MAX_ASKED = 64  # peers that a new leader asks for digests at once
MAX_OFFERS = 256
MAX_PREFIXES = 4096


class GroupsRequest(Wire, frozen=True):
    ids: tuple[Hash, ...]


class DigestRequest(Wire, frozen=True):
    prefixes: tuple[bytes, ...]


class Offer(Wire, frozen=True):
    maker: PeerId
    header: GroupHeader


class DigestReply(Wire, frozen=True):
    """Groups that the caller lacks, and this node's head, which may be better than that of a leader that was cut off."""

    offers: tuple[Offer, ...]
    head: Version | None = None
    manifest_id: Hash = codec.ZERO_HASH
    num_groups: Count = 0


class GroupExchange:
    def __init__(
        self,
        here: Here,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        admission: AdmissionLoop,
        verdicts: Verdicts,
    ) -> None:
        self._here, self._peers, self._versions, self._leadership = here, peers, versions, leadership
        self._groups, self._admission, self._verdicts = groups, admission, verdicts
        self._wake = asyncio.Event()
        self._tasks: dict[asyncio.Task, None] = {}
        self._random = random.Random(here.me)
        self._again_s, self._digest_at = AGAIN_S, 0.0
        self._asked_term = 0  # the last term that we led and in which we asked all peers for digests
        self._judges = frozenset[str]()  # peers that know of our groups
        if here.can_learn:
            here.transport.subscribe(ANNOUNCE, self._on_gossip)
        here.transport.serve(ANNOUNCE, self._on_announcement)
        here.transport.serve_stream("group", self._serve_groups)
        here.transport.serve("digest", self._on_digest)

    async def run(self) -> None:
        """Start pulls, announce waiting groups again, exchange digests, send verdicts."""
        here, next_digest = self._here, self._here.now() + self._random.uniform(0, DIGEST_S)
        while True:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wake.wait(), TICK_S)
            self._wake.clear()
            self._pull_some()
            self._announce_to_new_judges()
            now = here.now()
            if now >= self._groups.announce_at:
                fresh_s = AGAIN_S / 2 if self._groups.announce_at else 0.0
                self._again_s = min(2 * self._again_s, MAX_AGAIN_S)
                self._groups.announce_at = now + self._again_s * self._random.uniform(0.75, 1.25)
                self._announce_again(fresh_s)
            if now >= next_digest or self._is_new_leader():
                next_digest = now + DIGEST_S
                self._groups.expire()
                self._exchange_digests()
            self._verdicts.send()

    async def stop(self) -> None:
        await end_tasks(self._tasks)

    def _start(self, call: Coroutine[None, None, None], name: str) -> None:
        self._tasks[task := asyncio.create_task(call, name=name)] = None
        task.add_done_callback(lambda done: self._tasks.pop(done, None))

    # -- announcements ----------------------------------------------------------------------------------------------

    def announce(self, headers: Sequence[GroupHeader], judges: AbstractSet[str] | None = None) -> None:
        """Announce groups of this node to the peers that judge them, the leader and the standby."""
        self._again_s = AGAIN_S
        self._groups.announce_at = min(self._groups.announce_at, self._here.now() + AGAIN_S)
        self._tell(headers, self._judges if judges is None else judges)

    def _tell(self, headers: Sequence[GroupHeader], judges: AbstractSet[str]) -> None:
        for judge in sorted(judges):
            self._start(self._announce(judge, headers), f"announce groups to {judge}")

    async def _announce(self, judge: str, headers: Sequence[GroupHeader]) -> None:
        here = self._here
        for start in range(0, len(headers), HEADERS_PER_ANNOUNCEMENT):
            record = Announcement(here.me, tuple(headers[start : start + HEADERS_PER_ANNOUNCEMENT]))
            try:
                await here.transport.call(judge, ANNOUNCE, codec.encode(record))
            except PeerError as error:
                if error.code != "unknown_method":
                    here.log.blame(error, judge)
                    await asyncio.sleep(RETRY_S)
                    self._judges -= {judge}  # so that all waiting groups are announced to this peer again
                    return
                await here.transport.publish(ANNOUNCE, here.seal(record))

    def _announce_to_new_judges(self) -> None:
        before, self._judges = self._judges, self._leadership.judges() - {self._here.me}
        if new := self._judges - before:
            self.announce([row.header for row in self._groups.waiting()], new)

    def _announce_again(self, fresh_s: float) -> None:
        """Announce the waiting groups but those of the last `fresh_s` seconds, which were announced when they were made."""
        now = self._here.unix()  # a group from the future means that the clock was set back
        older = [row.header for row in self._groups.waiting() if not now - fresh_s < row.made_at <= now]
        self._tell(older, self._judges)

    def _on_gossip(self, publisher: str, data: bytes) -> None:
        sealed = codec.unseal(data, Announcement, self._here.swarm, owner=lambda record: record.maker)
        self._take(sealed.record)

    async def _on_announcement(self, peer: str, body: bytes) -> bytes:
        record = codec.decode(body, Announcement)
        if record.maker != peer:
            raise BadRecord("announced groups of another peer", peer=peer)
        self._take(record)
        return b""

    def _take(self, record: Announcement) -> None:
        self._peers.heard(record.maker)
        if not self._peers.is_quarantined(record.maker):
            self._here.measures.metrics.gossip_duplicates.inc(self._groups.heard(record))
            self._wake.set()

    # -- bodies -----------------------------------------------------------------------------------------------------

    def _pull_some(self) -> None:
        if self._leadership.stands_by() and not (self._here.pause.disk_full or self._leadership.is_far_ahead()):
            for pull in self._groups.to_pull(PULL_LIMIT, self._peers.is_new, self._peers.limit_key):
                self._start(self._pull(pull), f"pull from {pull.peer}")

    async def _pull(self, pull: pull_queue.Pull) -> None:
        log, max_bytes = self._here.log, self._admission.max_bytes
        wanted = tuple(header.id for header in pull.headers if header.content_bytes <= max_bytes)
        if len(wanted) < len(pull.headers):
            log.blame(TooLarge(f"announced groups of more than {max_bytes} bytes"), pull.peer)
            self._groups.ignore(header.id for header in pull.headers if header.content_bytes > max_bytes)
        try:
            if wanted:
                await asyncio.wait_for(self._take_bodies(pull.peer, wanted), PULL_S)
        except TimeoutError:
            log.blame(Unreachable(f"did not send the requested groups within {PULL_S:.0f} s"), pull.peer)
        except PeerError as error:
            log.blame(error, pull.peer)
        self._groups.not_sent(wanted, pull.peer)
        self._wake.set()

    async def _take_bodies(self, peer: str, ids: tuple[Hash, ...]) -> None:
        async for data in self.bodies(peer, ids):
            await self._admission.take(peer, data)

    async def bodies(self, peer: str, ids: tuple[Hash, ...]) -> AsyncIterator[bytes]:
        """Yield those of the sealed groups that `peer` has."""
        max_bytes, parts = self._admission.max_bytes, bytearray()
        body = codec.encode(GroupsRequest(ids))
        async for item in self._here.transport.stream(peer, "group", body, max_bytes=max_bytes * len(ids) + 1024):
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
            for start in range(0, len(data), 2**20 - 1):
                part = data[start : start + 2**20 - 1]
                last = start + len(part) >= len(data)
                yield (b"\x01" if last else b"\x00") + part

    # -- digests ----------------------------------------------------------------------------------------------------

    def _exchange_digests(self) -> None:
        """Ask two random peers for groups that we missed; a new leader asks all. Other nodes need no groups."""
        if not self._leadership.stands_by() or (self._here.now() < self._digest_at and not self._is_new_leader()):
            return
        others = self._peers.others()
        chosen = others[:MAX_ASKED] if self._is_new_leader() else self._random.sample(others, min(2, len(others)))
        if self._leadership.leads:
            self._asked_term = self._leadership.term
        body = codec.encode(DigestRequest(self._groups.digest(MAX_PREFIXES)))
        self._digest_at = self._here.now() + len(body) / DIGEST_BYTES_PER_S
        for peer in chosen:  # in parallel: a silent peer delays no other
            self._start(self._ask_digest(peer, body), f"digest of {peer}")

    def _is_new_leader(self) -> bool:
        return self._leadership.leads and self._leadership.term != self._asked_term

    async def _ask_digest(self, peer: str, body: bytes) -> None:
        try:
            reply = codec.decode(await self._here.transport.call(peer, "digest", body, timeout_s=3.0), DigestReply)
        except PeerError as error:
            self._here.log.blame(error, peer)
            return
        self._peers.heard(peer)
        for offer in reply.offers:
            if offer.header.content_bytes <= self._admission.max_bytes:
                self._groups.told(peer, offer.maker, offer.header)
        versions = self._versions
        if reply.head is not None and versions.may_be_better(reply.manifest_id, reply.num_groups, reply.head):
            versions.heard_of(reply.manifest_id, peer)
        self._wake.set()

    async def _on_digest(self, peer: str, body: bytes) -> bytes:
        request = codec.decode(body, DigestRequest)
        self._peers.heard(peer)
        versions, missing = self._versions, self._groups.missing(request.prefixes)
        offers = tuple(Offer(maker, header) for maker, header in islice(missing, MAX_OFFERS))
        return codec.encode(DigestReply(offers, versions.head, versions.head_id, versions.num_groups))
