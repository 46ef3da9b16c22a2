"""Decide which peers to upload a piece to: a few at a time, which pass it on. A learner uploads few copies of each piece.

A content is a weight file, which is transferred in pieces. New keys are peers without a track record.

An upload counts as a copy while it makes progress, and afterwards until another peer names its receiver as
useless. No peer is referred to an upload that stalls, takes long or is repeated. A peer that reports to get no pieces at all
is served after `patience_s`. Uploads to new keys, which may pass nothing on, never keep another peer waiting. The tables
are bounded.

Few uploads at a time are faster for all peers: at the whole upload rate the first peer has a piece, and passes it on, before
any peer would have it at equal shares of the rate.
"""

import math
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager

import msgspec

from p2prl.records import Hash
from p2prl.runtime.bounded import BoundedDict

MAX_PIECES = 2**13
MAX_COPIES = 16
MAX_REFUSED = 2**14


class UploadRules(msgspec.Struct, frozen=True):
    copies: int | None = None  # of a piece in total
    piece_at_once: int = 2  # uploads of one piece at once
    peers_at_once: int = 4  # peers that get pieces of one content at once
    uploads_per_peer: int = 8  # of any contents; each takes memory for a piece
    stalled_s: float = 10.0  # without progress
    slow_s: float = 15.0
    settle_s: float = 3.0  # minimum time from the last byte until a peer must serve the piece itself
    patience_s: float = 30.0


LEARNER = UploadRules(copies=3, piece_at_once=1, peers_at_once=3)
HOLDER = UploadRules()
OF_SMALL = UploadRules(piece_at_once=16, peers_at_once=16)  # for the holder of a content that is sent in a moment


class Upload(msgspec.Struct, eq=False):
    """An upload of a piece to a peer, running or ended."""

    peer: str
    content: Hash
    began: float  # -inf when the peer got the piece from us before
    moved: float  # time of the last progress
    given_at: float | None = None  # when the last byte was sent

    def is_running(self, rules: UploadRules, now: float) -> bool:
        return self.given_at is None and now - self.moved <= rules.stalled_s and now - self.began <= rules.slow_s

    def is_copy(self, rules: UploadRules, without: Collection[str], now: float) -> bool:
        """Whether the peer probably has the piece, or will have it soon."""
        if self.given_at is None:
            return self.is_running(rules, now) or (now - self.moved <= rules.stalled_s and self.peer not in without)
        settled_at = self.given_at + max(rules.settle_s, min(rules.slow_s, self.given_at - self.began))
        return self.peer not in without or now < settled_at


class UploadPolicy:
    def __init__(self, is_new: Callable[[str], bool]) -> None:
        self._is_new = is_new
        self._uploads = BoundedDict[tuple[Hash, int], dict[str, Upload]](MAX_PIECES)  # the last upload to each peer
        self._running: dict[Upload, None] = {}
        self._refused = BoundedDict[tuple[Hash, str], float](MAX_REFUSED)  # when a peer was first refused a content

    def num_copies(self, content: Hash, index: int) -> int:
        return len(self._uploads.get((content, index), ()))

    def refer(
        self, rules: UploadRules, content: Hash, index: int, peer: str, without: Collection[str], now: float
    ) -> tuple[str, ...] | None:
        """Return None to serve the piece, or else the peers that have it or will soon. `without` did not help `peer`."""
        others = [upload for upload in self._uploads.get((content, index), {}).values() if upload.peer != peer]
        running = list(self._running)
        if not self._is_new(peer):
            others = [upload for upload in others if not self._is_new(upload.peer)]
            running = [upload for upload in running if not self._is_new(upload.peer)]
        copies = tuple(upload.peer for upload in others if upload.is_copy(rules, without, now))
        busy = {upload.peer for upload in running if upload.content == content and upload.is_running(rules, now)}
        if (
            (rules.copies is None or len(copies) < rules.copies)
            and sum(upload.is_running(rules, now) for upload in others) < rules.piece_at_once
            and len(busy - {peer}) < rules.peers_at_once
            and sum(upload.peer == peer for upload in self._running) < rules.uploads_per_peer
        ):
            return None
        since = self._refused.setdefault((content, peer), now)
        # A peer names itself in `without` to report that it gets no pieces at all.
        return None if peer in without and now - since >= rules.patience_s else copies

    @contextmanager
    def upload(self, content: Hash, index: int, peer: str, now: float) -> Iterator[Upload]:
        """Count an upload. The caller sets `moved` while it sends bytes, and `given_at` after the last one."""
        self._refused.pop((content, peer), None)
        uploads = self._uploads.setdefault((content, index), BoundedDict(MAX_COPIES))
        self._uploads.move_to_end((content, index))
        upload = Upload(peer, content, now if uploads.pop(peer, None) is None else -math.inf, now)
        uploads[peer] = upload
        self._running[upload] = None
        try:
            yield upload
        finally:
            del self._running[upload]
            if upload.given_at is None:
                upload.moved = -math.inf
