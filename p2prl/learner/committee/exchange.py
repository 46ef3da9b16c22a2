"""Keeps the partial gradients of the last steps on disk, serves them, and downloads those of other learners.

A partial gradient is one learner's gradient of a part of the batch. `parent_id` names the version that a step starts from.

No file is read or written on the event loop. Of a download only the size and the hash are checked here.
"""

import asyncio
import shutil
import threading
from collections.abc import AsyncIterator
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, Unreachable
from p2prl.records import Hash
from p2prl.runtime import codec
from p2prl.trainer.parallel.messages import GRADIENT, MAX_HEAD_BYTES, PartRequest, split_partial
from p2prl.trainer.protocol import hash_of, max_partial_bytes
from p2prl.versions.store import Versions

KEPT_STEPS = 2  # The leader may still be downloading a file of an earlier step.
_folders_lock = threading.Lock()


def folder_for(root: Path, parent_id: Hash) -> Path:
    """Return the folder for the partial gradients of one step, and remove those of old steps."""
    folder = root / parent_id.hex()
    with _folders_lock:
        if not folder.is_dir():
            for old in sorted(root.iterdir(), key=lambda path: path.stat().st_mtime_ns)[:-KEPT_STEPS]:
                shutil.rmtree(old, ignore_errors=True)
            folder.mkdir()
    return folder


def reported_ratios(path: Path) -> tuple[tuple[float, ...], ...]:
    """Return the log ratios in a partial gradient's header; () if it is malformed, which the trainer detects later."""
    try:
        with path.open("rb") as file:
            return split_partial(memoryview(file.read(MAX_HEAD_BYTES)))[0].log_ratios
    except BadRecord:
        return ()


async def serve_partial(context: NodeContext, peer: str, body: bytes) -> AsyncIterator[bytes]:
    if not context.rosters.may_learn(peer):
        raise Unreachable("only learners get partial gradients")
    name = codec.decode(body, PartRequest).part_hash.hex()
    root = context.home.parts
    async for item in send(context, next(root.glob(f"*/{name}"), root / name)):
        yield item


async def download(context: NodeContext, versions: Versions, peer: str, parent_id: Hash, part_hash: Hash) -> Path:
    """Return a partial gradient's file, from this disk or from the peer. Raises PeerError."""
    path = await asyncio.to_thread(folder_for, context.home.parts, parent_id) / part_hash.hex()
    if path.is_file():
        return path
    learner = context.recipe.learner
    # The number of parameters is half the bytes of the bf16 weights.
    max_bytes = max_partial_bytes(versions.max_bytes // 2, learner.part_share, learner.part_bits)
    items = context.transport.stream(peer, GRADIENT, codec.encode(PartRequest(part_hash)), max_bytes=max_bytes)
    await receive(items, peer, path.name, path)
    return path


async def send(context: NodeContext, path: Path) -> AsyncIterator[bytes]:
    """Yield a file as the items of a stream."""
    try:
        with path.open("rb", buffering=0) as file:
            while item := await asyncio.to_thread(file.read, context.transport.up_item_bytes() - 1):
                yield item
    except OSError:
        raise Unreachable("this node does not have that file") from None


async def receive(items: AsyncIterator[bytes], peer: str, digest: str, path: Path) -> None:
    """Write a stream to `path` if it has this hash. Raises PeerError."""
    staged = path.with_name(f"{peer}-{path.name}")
    try:
        await receive_into(items, peer, digest, staged)
        staged.rename(path)
    except OSError as error:
        raise _not_stored(error, peer) from None
    finally:
        staged.unlink(missing_ok=True)


async def receive_into(items: AsyncIterator[bytes], peer: str, digest: str, path: Path) -> None:
    """Like `receive`, but straight into a file, which is useless after a failure. It may be in memory."""
    try:
        with path.open("wb", buffering=0) as file:
            async for item in items:
                await asyncio.to_thread(file.write, item)
        if await asyncio.to_thread(hash_of, path) != digest:
            raise BadRecord("sent another file than it named", peer=peer)
    except OSError as error:
        raise _not_stored(error, peer) from None


def _not_stored(error: OSError, peer: str) -> Unreachable:
    return Unreachable(f"its file can't be stored here: {error.strerror}", peer=peer)
