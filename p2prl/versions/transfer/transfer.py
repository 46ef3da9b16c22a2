"""Download a content (a weight file) from many peers at once, verify each piece, and resume after a restart.

There is one download of a content at a time. Verified pieces survive every end of a download (an error, a cancellation, kill
-9). Each stream must make progress, and no limit applies to the whole. At most one piece a stream and MAX_CHECKED more are in
memory. `piece_scheduler.py` takes the decisions.
"""

import asyncio
import contextlib
import math
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from pathlib import Path

import msgspec

from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord, P2prlError, PeerError, Truncated, Unreachable
from p2prl.network.metered_transport import MeteredTransport, closing
from p2prl.network.transport import MAX_ITEM_BYTES
from p2prl.records import Content
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock, SystemClock
from p2prl.versions.chain.contents import check_content
from p2prl.versions.chain.pieces import piece_bytes
from p2prl.versions.transfer.messages import (
    HAVE,
    MIN_ITEM_BYTES,
    PIECES,
    SMALL_BYTES,
    HaveReply,
    HaveRequest,
    PieceHead,
    PieceRequest,
    from_bits,
)
from p2prl.versions.transfer.partial import PartialFile, content_path
from p2prl.versions.transfer.piece_scheduler import PATIENCE_S, SILENT_S, Ask, PieceScheduler, Start, Stop

MAX_CONTENT_BYTES = 2**40
MAX_HEAD_BYTES = 2048  # for a PieceHead
MAX_CHECKED = 8  # pieces of one download that wait for the disk
MAX_CORRUPT = 4096
MIN_SPEED = 2000  # bytes a second for all streams together; or a third of our cap, if that is less
FIRST_ITEM_BYTES = 32 * 2**10
ITEM_S = 0.1  # target time for one chunk of a stream: only whole chunks show progress, and small ones add overhead
ASK_S = 5.0
TICK_S = 0.2  # between two decisions
OFFER_S = 1.0  # between two refreshes of the list of holders
RATE_S = 2.0  # over which the shown rate is measured
Holders = Callable[[], Sequence[str]]


class Progress(msgspec.Struct):
    """State of a download, for the node's owner."""

    num_bytes: int  # verified
    of_bytes: int
    num_peers: int = 0
    bytes_per_s: float = 0.0
    reads_disk: bool = False  # it verifies an earlier attempt's pieces, or syncs the whole file


class Options(msgspec.Struct, frozen=True):
    seed: int | None = None  # makes random choices repeatable
    patience_s: float = PATIENCE_S  # once all peers have said that they lack the content
    # A peer that probably has the content. A small one is requested from it at once, and from others if that fails.
    first_peer: str = ""


class DownloadContext(msgspec.Struct):
    """Shared by all downloads of a node."""

    clock: Clock = msgspec.field(default_factory=SystemClock)
    blame: Callable[[PeerError], None] = lambda error: None
    partials: dict[bytes, PartialFile] = msgspec.field(default_factory=dict)  # `PieceServer.partials`: served meanwhile
    running: dict[bytes, Progress] = msgspec.field(default_factory=dict)  # by content
    corrupt: set[tuple[bytes, str]] = msgspec.field(default_factory=set)  # a content, and a peer that served it wrongly
    progress: Callable[[int, int], None] = lambda num_bytes, of_bytes: None
    item_bytes: int = FIRST_ITEM_BYTES  # that the next stream asks for; it follows the speed of the last ones


async def fetch(
    transport: MeteredTransport,
    content: Content,
    holders: Holders,
    folder: Path,
    *,
    options: Options | None = None,
    node: DownloadContext | None = None,
) -> Path:
    """Download a content into `folder`; `holders` returns the peers that may have it, the likeliest first.

    Raises Unreachable when no peer serves the missing pieces, BadRecord for a content that contradicts itself, StoreError
    when our disk fails.
    """
    options = options or Options()
    node = node or DownloadContext()
    check_content(content, MAX_CONTENT_BYTES, allows_small_pieces=True)
    target = content_path(folder, content.content_hash)
    name = content.content_hash
    if await asyncio.to_thread(target.is_file):
        return target
    if name in node.running:
        raise ValueError("this content is being downloaded already")
    node.running[name] = progress = Progress(0, content.content_bytes, reads_disk=True)
    try:
        node.partials[name] = partial = await asyncio.to_thread(PartialFile.open, folder, content)
        progress.num_bytes = partial.num_bytes
        progress.reads_disk = False
        await _Download(transport, partial, holders, options, node).run()
        progress.reads_disk = True
        return await asyncio.to_thread(partial.finish)
    finally:
        node.partials.pop(name, None)
        del node.running[name]


class _Download:
    def __init__(
        self,
        transport: MeteredTransport,
        partial: PartialFile,
        holders: Holders,
        options: Options,
        node: DownloadContext,
    ) -> None:
        self._transport = transport
        self._partial = partial
        self._holders = holders
        self._node = node
        self._content = partial.content
        self._progress = node.running[partial.content.content_hash]
        self._random = random.Random(options.seed)
        now = self._now()
        self._scheduler = PieceScheduler(partial.content, partial.have, transport.peer_id, now, self._random)
        self._scheduler.patience_s = options.patience_s
        for peer in sorted(peer for name, peer in node.corrupt if name == partial.content.content_hash):
            self._scheduler.corrupt(peer)
        self._changed = asyncio.Event()
        self._slots = asyncio.Semaphore(MAX_CHECKED)
        self._buffers: list[bytearray] = []  # for reuse: allocating memory for a piece takes longer than its hash
        self._tasks: dict[asyncio.Task, None] = {}  # a dict, so that they are cancelled in a fixed order
        self._streams: dict[int, asyncio.Task] = {}
        self._failure: P2prlError | None = None  # a failure of our disk
        self._last_error: PeerError = Unreachable("no peer serves this content")
        self._offer_at = self._measured_at = now
        self._num_received = 0  # bytes since `_measured_at`
        if options.first_peer and partial.content.content_bytes <= SMALL_BYTES and not self._scheduler.holders:
            self._scheduler.offer([options.first_peer])
            self._scheduler.answered(options.first_peer, frozenset({0}), now)
            self._offer_at += OFFER_S

    async def run(self) -> None:
        try:
            while not self._scheduler.is_done:
                self._refresh()
                for action in self._scheduler.decide(self._now()):
                    self._do(action)
                if self._scheduler.is_hopeless(self._now()):
                    raise self._last_error
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(TICK_S):
                        await self._changed.wait()
                self._changed.clear()
                if self._failure is not None:
                    raise self._failure
        finally:
            await end_tasks(self._tasks)

    def _now(self) -> float:
        return self._node.clock.monotonic()

    def _refresh(self) -> None:
        """Offer the current holders to the scheduler, and measure our rate."""
        now = self._now()
        progress = self._progress
        if now >= self._offer_at:
            self._offer_at = now + OFFER_S
            holders = self._holders()
            self._scheduler.offer([*holders[:1], *self._random.sample(holders[1:], len(holders[1:]))])
        progress.num_bytes = self._partial.num_bytes
        progress.num_peers = self._scheduler.num_senders
        span_s = now - self._measured_at
        before = progress.bytes_per_s
        if span_s >= RATE_S:
            rate = self._num_received / span_s
            progress.bytes_per_s = 0.5 * (before + rate) if before else rate
            self._measured_at = now
            self._num_received = 0
        min_speed = min(MIN_SPEED, (self._transport.rates[1] or math.inf) / 3)  # `rates[1]` is the download cap
        self._scheduler.min_speed = min_speed / max(1, len(self._streams)) / len(self._node.running)

    def _do(self, action: Ask | Start | Stop) -> None:
        match action:
            case Ask(peer):
                self._spawn(self._ask(peer))
            case Start(stream):
                self._streams[stream] = self._spawn(self._read(action))
            case Stop(stream):
                if stream in self._streams:
                    self._streams[stream].cancel()

    def _spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task:
        task = asyncio.create_task(work)
        self._tasks[task] = None
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task) -> None:
        self._tasks.pop(task, None)
        self._changed.set()
        error = None if task.cancelled() else task.exception()
        if isinstance(error, P2prlError):
            self._failure = error
        elif error is not None:
            raise error

    async def _ask(self, peer: str) -> None:
        body = codec.encode(HaveRequest(self._content.content_hash))
        try:
            reply = codec.decode(await self._transport.call(peer, HAVE, body, timeout_s=ASK_S), HaveReply)
            self._scheduler.answered(peer, from_bits(reply.bits, len(self._content.pieces)), self._now())
        except PeerError as error:
            self._last_error = error
            self._scheduler.failed(peer, self._now())

    async def _read(self, start: Start) -> None:
        """Read one stream until its pieces are here or no longer wanted."""
        failed = False
        try:
            await self._read_pieces(start)
        except PeerError as error:
            self._last_error = error
            failed = True
        finally:
            # A silent stream's items may have been too large for the connection.
            if self._scheduler.silent_s(start.stream, self._now()) > SILENT_S:
                self._node.item_bytes = max(MIN_ITEM_BYTES, min(self._node.item_bytes // 4, FIRST_ITEM_BYTES))
            del self._streams[start.stream]
            self._scheduler.ended(start.stream, self._now(), failed=failed)
            if len(self._scheduler.holders) == 1:  # the first_peer may have failed
                self._offer_at = self._now()

    async def _read_pieces(self, start: Start) -> None:
        scheduler = self._scheduler
        stream = start.stream
        item_bytes = min(self._node.item_bytes, self._transport.down_item_bytes())
        request = PieceRequest(self._content.content_hash, start.indexes, item_bytes, start.without)
        max_bytes = len(start.indexes) * (self._partial.piece_size + MAX_HEAD_BYTES)
        items = self._transport.stream(start.peer, PIECES, codec.encode(request), max_bytes=max_bytes)
        async with closing(items):
            async for item in items:
                head = self._head(start, item)
                if not head.num_bytes:
                    scheduler.refused(stream, head.index, head.ask)
                elif scheduler.begins(stream, head.index, self._now()):
                    buffer = self._buffers.pop() if self._buffers else bytearray(self._partial.piece_size)
                    await self._read_piece(start, head, items, buffer)
                    await self._slots.acquire()
                    scheduler.arrived(stream, self._now())
                    self._spawn(self._check(start.peer, head, buffer))
                else:
                    return
        if scheduler.expects_more(stream):
            raise Truncated("a stream ended without all of its pieces", peer=start.peer)

    async def _read_piece(self, start: Start, head: PieceHead, items: AsyncIterator[bytes], buffer: bytearray) -> None:
        filled = 0
        began = self._now()
        while filled < head.num_bytes:
            item = await anext(items, b"")
            if not item:
                raise Truncated(f"a stream ended within piece {head.index}", peer=start.peer)
            if filled + len(item) > head.num_bytes:
                raise self._protocol_error(start.peer, f"more than piece {head.index} came")
            buffer[filled : filled + len(item)] = item
            filled += len(item)
            self._num_received += len(item)
            if not self._scheduler.received(start.stream, len(item), self._now()):
                raise Unreachable(f"piece {head.index} comes too slowly", peer=start.peer)
            if filled >= FIRST_ITEM_BYTES:
                bytes_per_s = filled / max(self._now() - began, 1e-3)
                self._node.item_bytes = max(MIN_ITEM_BYTES, min(int(ITEM_S * bytes_per_s), MAX_ITEM_BYTES))

    def _head(self, start: Start, item: bytes) -> PieceHead:
        try:
            head = codec.decode(item, PieceHead, limit=MAX_HEAD_BYTES)
        except PeerError as error:
            raise self._protocol_error(start.peer, str(error)) from None
        if head.index not in start.indexes:
            raise self._protocol_error(start.peer, f"piece {head.index} was not requested")
        if head.num_bytes not in (0, piece_bytes(self._content, head.index)):
            raise self._protocol_error(start.peer, f"piece {head.index} does not have {head.num_bytes} bytes")
        return head

    def _protocol_error(self, peer: str, why: str) -> PeerError:
        error = BadRecord(f"a stream of pieces breaks its rules: {why}", peer=peer)
        self._node.blame(error)
        return error

    async def _check(self, peer: str, head: PieceHead, buffer: bytearray) -> None:
        """Verify and write a piece, while the next one comes in."""
        try:
            is_right = await asyncio.to_thread(self._partial.put, head.index, memoryview(buffer)[: head.num_bytes])
            self._buffers.append(buffer)
        finally:
            self._slots.release()
        if is_right:
            self._partial.begun.set()
            self._scheduler.verified(peer, head.index, self._now())
            self._node.progress(self._partial.num_bytes, self._content.content_bytes)
            return
        name = self._content.content_hash
        self._scheduler.corrupt(peer, head.index)
        if len(self._node.corrupt) == MAX_CORRUPT:
            self._node.corrupt.clear()
        self._node.corrupt.add((name, peer))
        self._last_error = BadRecord(f"{peer} served a wrong piece {head.index} of {name.hex()[:16]}", peer=peer)
        self._node.blame(self._last_error)
