"""Publishes this node's leases: all of them to the peers that vote, and a few to everybody else.

In: our leases, while we lead. Out: gossip on two topics. Leases of other leaders go to the handler.

In a swarm without a founder each member may vote, so all hear each lease. Leases for everybody are most of an idle node's
traffic, so they are compressed against what the receiver knows: the swarm and the publisher.
"""

import zlib

from p2prl import codec
from p2prl.errors import BadRecord, PeerError
from p2prl.here import Here
from p2prl.peers.transport import TopicHandler
from p2prl.records import Lease, Manifest
from p2prl.versions.head_candidates import REPEAT_S
from p2prl.versions.small_manifests import is_quick

VOTERS, EVERYBODY = "lease", "news"
PAUSE_S = 4.0  # between two leases for everybody with new versions, unless these are quick


class LeaseTopics:
    def __init__(self, here: Here, handler: TopicHandler) -> None:
        self._here, self._handler = here, handler
        self._hears_all = False
        self._told: tuple[Lease, float] | None = None  # the last lease for everybody, and when it was sent
        self._pause_s = PAUSE_S
        if here.rosters.founder:
            here.transport.subscribe(EVERYBODY, lambda peer, data: handler(peer, unpacked(data, here.swarm, peer)))
        self.look()

    def look(self) -> None:
        """Subscribe to all leases once this node may vote."""
        rosters = self._here.rosters
        if not self._hears_all and (not rosters.founder or rosters.may_learn(self._here.me)):
            self._hears_all = True
            self._here.transport.subscribe(VOTERS, self._handler)

    async def publish(self, lease: Lease, sealed: bytes, head: Manifest | None) -> None:
        """Publish our lease. A failure is logged. After a head that `is_quick`, nodes ask each other for newer ones."""
        topics, now = {VOTERS: sealed}, self._here.now()
        if self._here.rosters.founder and (self._told is None or is_news(*self._told, lease, now, self._pause_s)):
            is_new = self._told is None or self._told[0].manifest_id != lease.manifest_id
            self._pause_s = REPEAT_S if is_quick(head) and is_new else PAUSE_S
            self._told = lease, now
            topics[EVERYBODY] = packed(sealed, self._here.swarm, self._here.me)
        for topic, data in topics.items():
            try:
                await self._here.transport.publish(topic, data)
            except PeerError as error:
                self._here.log.blame(error)


def packed(sealed: bytes, swarm: bytes, publisher: str) -> bytes:
    writer = zlib.compressobj(wbits=-9, zdict=swarm + publisher.encode())
    return writer.compress(sealed) + writer.flush()


def unpacked(data: bytes, swarm: bytes, publisher: str) -> bytes:
    """Return a sealed lease, cut off where it is too long. Raises BadRecord."""
    try:
        return zlib.decompressobj(-9, swarm + publisher.encode()).decompress(data, codec.limit_of(Lease) + 1)
    except zlib.error as error:
        raise BadRecord(f"sent a damaged lease: {error}", peer=publisher) from None


def is_news(told: Lease, told_at: float, lease: Lease, now: float, pause_s: float = PAUSE_S) -> bool:
    """Whether everybody should hear this lease, after the one that they were told at `told_at`."""
    if lease.resigns or (lease.term, lease.standby) != (told.term, told.standby):
        return True
    return now - told_at >= (REPEAT_S if lease.manifest_id == told.manifest_id else pause_s)
