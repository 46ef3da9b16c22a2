"""Finds groups whose announcement was missed: a judge sends a digest of those that it knows, and a peer offers the others.

In: digests of peers, their replies to ours. Out: offered groups in `Groups`, heads in `Versions`.
"""

import random
from itertools import islice

from p2prl import codec
from p2prl.errors import PeerError
from p2prl.groups.ledger import Groups
from p2prl.here import Here
from p2prl.leadership.ledger import Leadership
from p2prl.peers.ledger import Peers
from p2prl.records import Count, GroupHeader, Hash, PeerId, Version, Wire
from p2prl.versions.ledger import Versions

DIGEST_S, DIGEST_BYTES_PER_S = 3.0, 500  # a long digest is sent less often
MAX_ASKED = 64  # peers that a new leader asks for digests at once
MAX_OFFERS = 256
MAX_PREFIXES = 4096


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


class Digests:
    def __init__(
        self,
        here: Here,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        groups: Groups,
        source: random.Random,
    ) -> None:
        self._here, self._peers, self._versions, self._leadership = here, peers, versions, leadership
        self._groups, self._random = groups, source
        self._digest_at = 0.0
        self._asked_term = 0  # the last term that we led and in which we asked all peers for digests
        here.transport.serve("digest", self._on_digest)

    def due(self) -> list[tuple[str, bytes]]:
        """Return the peers that a judge asks now, with its digest: two random ones, or all for a new leader."""
        if not self._leadership.stands_by() or (self._here.now() < self._digest_at and not self.is_new_leader()):
            return []
        others = self._peers.others()
        chosen = others[:MAX_ASKED] if self.is_new_leader() else self._random.sample(others, min(2, len(others)))
        if self._leadership.leads:
            self._asked_term = self._leadership.term
        body = codec.encode(DigestRequest(self._groups.digest(MAX_PREFIXES)))
        self._digest_at = self._here.now() + len(body) / DIGEST_BYTES_PER_S
        return [(peer, body) for peer in chosen]

    def is_new_leader(self) -> bool:
        return self._leadership.leads and self._leadership.term != self._asked_term

    async def ask(self, peer: str, body: bytes, max_bytes: int) -> None:
        """Take the peer's offers of groups up to `max_bytes`, and its head."""
        try:
            reply = codec.decode(await self._here.transport.call(peer, "digest", body, timeout_s=3.0), DigestReply)
        except PeerError as error:
            self._here.log.blame(error, peer)
            return
        self._peers.heard(peer)
        for offer in reply.offers:
            if offer.header.content_bytes <= max_bytes:
                self._groups.told(peer, offer.maker, offer.header)
        versions = self._versions
        if reply.head is not None and versions.may_be_better(reply.manifest_id, reply.num_groups, reply.head):
            versions.heard_of(reply.manifest_id, peer)

    async def _on_digest(self, peer: str, body: bytes) -> bytes:
        request = codec.decode(body, DigestRequest)
        self._peers.heard(peer)
        versions, missing = self._versions, self._groups.missing(request.prefixes)
        offers = tuple(Offer(maker, header) for maker, header in islice(missing, MAX_OFFERS))
        return codec.encode(DigestReply(offers, versions.head, versions.head_id, versions.num_groups))
