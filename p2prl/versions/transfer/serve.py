"""Serve the pieces of contents (weight deltas and full weights) that we have, whole or partly.

A piece is hashed again before it is sent, so damaged files are not spread. No file is read on the event loop.
Each stream has at most one piece in memory.
"""

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from pathlib import Path
from typing import NamedTuple

from blake3 import blake3

from p2prl.errors import BadRecord, Unreachable
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import MAX_ITEM_BYTES
from p2prl.records import Hash
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock
from p2prl.versions.chain.pieces import listed_piece_size
from p2prl.versions.transfer.messages import (
    HAVE,
    MAX_NAMED,
    MIN_ITEM_BYTES,
    PIECES,
    SMALL_BYTES,
    HaveReply,
    HaveRequest,
    PieceHead,
    PieceRequest,
    to_bits,
)
from p2prl.versions.transfer.partial import PartialFile
from p2prl.versions.transfer.recent_uploads import RecentUploads
from p2prl.versions.transfer.upload_policy import HOLDER, LEARNER, OF_SMALL, UploadPolicy

SOON_S = 1.0  # less than `piece_scheduler.SILENT_S`, after which the peer asks others


class LocalPieces(NamedTuple):
    """The hashes of all pieces of a content, and the pieces that we have."""

    pieces: tuple[Hash, ...] = ()
    have: Collection[int] = ()
    is_small: bool = False


class PieceServer:
    """Registers `have` and `weights` with the transport.

    `find` returns the whole file of a content, and `expect` the hashes of its pieces as a manifest lists them; neither may
    block for long. `on_damage` is awaited when a piece does not match its hash. Downloads put their files into `partials`.
    While `spares()` is true, as on the leader, each piece goes to only a few peers, to spare this node's uplink.
    """

    def __init__(
        self,
        transport: MeteredTransport,
        clock: Clock,
        find: Callable[[Hash], Path | None],
        expect: Callable[[Hash], tuple[Hash, ...]],
        *,
        on_damage: Callable[[Hash], Awaitable[None]] | None = None,
        spares: Callable[[], bool] = lambda: False,
        item_bytes: Callable[[], int] | None = None,
        pulled: RecentUploads | None = None,
    ) -> None:
        self._clock = clock
        self._find = find
        self._expect = expect
        self._on_damage = on_damage
        self._spares = spares
        self._item_bytes = item_bytes or transport.up_item_bytes
        self._recent = pulled or RecentUploads()
        self._policy = UploadPolicy(lambda peer: transport.is_new(peer))
        self.partials: dict[Hash, PartialFile] = {}
        transport.serve(HAVE, self._serve_have)
        transport.serve_stream(PIECES, self._serve_pieces)

    async def _serve_have(self, peer: str, body: bytes) -> bytes:
        pieces, have, _ = await self._wait_for_pieces(codec.decode(body, HaveRequest).content_hash)
        return codec.encode(HaveReply(to_bits(tuple(have), len(pieces))))

    async def _wait_for_pieces(self, content_hash: Hash) -> LocalPieces:
        """Wait a moment for the first piece of a download: a reply without pieces would bring the same question again."""
        partial = self.partials.get(content_hash)
        if partial is not None and not partial.have:
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(partial.begun.wait(), SOON_S)
        return await asyncio.to_thread(self._local_pieces, content_hash)

    async def _serve_pieces(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        request = codec.decode(body, PieceRequest)
        name = request.content_hash
        policy = self._policy
        now = self._clock.monotonic
        item_bytes = max(MIN_ITEM_BYTES, min(request.item_bytes, self._item_bytes(), MAX_ITEM_BYTES))
        pieces, have, is_small = await self._wait_for_pieces(name)
        if not pieces:
            raise Unreachable("this node does not have that content")
        if max(request.indexes) >= len(pieces):
            raise BadRecord(f"piece {max(request.indexes)} of a content of {len(pieces)} pieces was requested")
        left = dict.fromkeys(request.indexes)
        while left:
            index = min(left, key=lambda index: policy.num_copies(name, index))  # peers get different pieces first
            del left[index]
            rules = LEARNER if self._spares() else OF_SMALL if is_small else HOLDER
            # Peers to ask instead of us, or None to serve the piece. `without` are those that failed the caller.
            referrals = policy.refer(rules, name, index, peer, request.without, now())
            if referrals is not None or index not in have:
                yield codec.encode(PieceHead(index, 0, (referrals or ())[-MAX_NAMED:]))
                continue
            with policy.upload(name, index, peer, now()) as upload:
                data, digest = await asyncio.to_thread(self._read, name, index, len(pieces))
                if digest != pieces[index]:
                    if self._on_damage is not None:
                        await self._on_damage(name)
                    raise Unreachable(f"piece {index} is damaged on this node's disk")
                yield codec.encode(PieceHead(index, len(data)))
                for at in range(0, len(data), item_bytes):
                    yield data[at : at + item_bytes]
                    upload.moved = now()
                    self._recent.sent(name, upload.moved)
                upload.given_at = now()

    # -- blocking ---------------------------------------------------------------------------------------------------

    def _local_pieces(self, content_hash: Hash) -> LocalPieces:
        partial = self.partials.get(content_hash)  # first, as the download may end in between
        if (path := self._find(content_hash)) is not None:
            pieces = self._expect(content_hash)
            return LocalPieces(pieces, range(len(pieces)), _is_small(path))
        if partial is None:
            return LocalPieces()
        return LocalPieces(partial.content.pieces, partial.have, partial.content.content_bytes <= SMALL_BYTES)

    def _read(self, content_hash: Hash, index: int, num_pieces: int) -> tuple[bytes, Hash]:
        """Return a piece and its hash. Raises Unreachable."""
        partial = self.partials.get(content_hash)  # its file may get its final name at any time
        for path in (self._find(content_hash), *((partial.path, partial.target) if partial else ())):
            try:
                if path is not None:
                    with path.open("rb", buffering=0) as file:
                        size = listed_piece_size(os.fstat(file.fileno()).st_size, num_pieces)
                        data = os.pread(file.fileno(), size, index * size)
                    return data, blake3(data).digest()
            except OSError:
                continue
        raise Unreachable("this node can't read that content any more")


def _is_small(path: Path) -> bool:
    try:
        return path.stat().st_size <= SMALL_BYTES
    except OSError:  # it was just renamed or deleted
        return False
