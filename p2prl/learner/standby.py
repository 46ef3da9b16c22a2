"""Replicates the leader's optimiser state to the standby, the learner that is next in line to lead.

The standby copies checkpoints periodically, and loads the newest when it has to make a step. Such copies stay in memory
where there is room. Only the standby gets a checkpoint, and only if the connection can carry it within COPY_S.
"""

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError, Unreachable
from p2prl.leadership.store import Leadership
from p2prl.learner.checkpoints import Checkpoints
from p2prl.learner.committee.exchange import receive, receive_into, send
from p2prl.planning.resources import CHECKPOINT_SIZE_RATIO, CHECKPOINT_VERSIONS
from p2prl.records import Version
from p2prl.runtime import codec
from p2prl.trainer import protocol
from p2prl.trainer.parallel.messages import CHECKPOINT, OPTIMISER
from p2prl.versions.store import Versions

COPY_S = 600.0
ASK_S = 1.0
COPY_SHARE = 0.05  # Copies take at most this share of the time.
COPY_AFTER = 4  # A copy is renewed when it is this many versions old.


class Standby:
    def __init__(self, context: NodeContext, versions: Versions, leadership: Leadership) -> None:
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self.checkpoints = Checkpoints(context, versions)  # This node writes these while it leads.
        self.in_memory: protocol.CheckpointFile | None = None  # This is the newest copy, unless that is on the disk.
        self._newest: Version | None = None  # This is the version of the newest checkpoint that was copied.
        context.transport.serve(CHECKPOINT, self._on_checkpoint)
        context.transport.serve_stream(OPTIMISER, self._serve)

    # -- the standby ------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Copy the leader's checkpoint when this node stands by without its optimiser. Training goes on meanwhile."""
        context = self._context
        leadership = self._leadership
        last_leader = ""
        pause_s = ASK_S
        retry_at = 0.0
        asked_head = b""
        while True:
            await asyncio.sleep(ASK_S)
            self._free_unneeded()
            if context.pause.current is not None:  # A pause loses the optimiser, which is no reason to back off.
                last_leader = ""
            leader = leadership.leader
            began = context.now()
            if not self._needs_copy() or leader in ("", context.me) or not leadership.stands_by():
                continue
            is_early = leader == last_leader and began < retry_at
            has_asked = asked_head == self._versions.head_id
            if is_early or has_asked:
                continue
            asked_head = self._versions.head_id
            try:
                async with asyncio.timeout(COPY_S):
                    if not await self._copy(leader):
                        continue
                pause_s = ASK_S / 4  # This resets the backoff.
            except (PeerError, OSError) as error:
                context.log.info("can't copy the leader's optimiser", why=str(error)[:200] or "it takes too long")
            pause_s = 4 * pause_s if leader == last_leader else ASK_S  # Each copy costs the leader's uplink.
            last_leader = leader
            retry_at = max(context.now() + pause_s, began + (context.now() - began) / COPY_SHARE)

    def _free_unneeded(self) -> None:
        is_paused = self._context.pause.current is not None
        if is_paused or not self._leadership.leads:
            self.checkpoints.release()
        if (copy := self.in_memory) is not None:
            is_old = self._versions.head.step - copy.manifest.version.step > protocol.MAX_BEHIND
            is_void = self._versions.was_taken_back(copy.manifest.version)
            if is_paused or is_void or (is_old and not self._leadership.stands_by()):
                self.release_copy()

    def release_copy(self) -> None:
        """Free the copy in memory, once the trainer has loaded it or it is of no more use."""
        if self.in_memory is not None:
            self._versions.files.memory.free(Path(self.in_memory.path))
            self._newest = None
        self.in_memory = None

    def _needs_copy(self) -> bool:
        step = self._versions.head.step
        is_behind = self._newest is None or step - self._newest.step not in range(COPY_AFTER)
        return step > 0 and is_behind and not self._saves_traffic()

    def _saves_traffic(self) -> bool:
        """Whether to skip periodic copies because this node has a traffic limit."""
        limits = self._context.pause.limits
        return bool(limits.daily_traffic or limits.monthly_traffic)

    async def _copy(self, leader: str) -> bool:
        """Download the leader's checkpoint; return False while it has no recent one."""
        context = self._context
        max_bytes = CHECKPOINT_SIZE_RATIO * self._versions.max_bytes
        if context.pause.disk_full or not (reply := await context.transport.call(leader, CHECKPOINT, b"")):
            return False
        offered = codec.decode(reply, protocol.CheckpointInfo)
        if self._versions.age_of(offered.version) is None or offered.version.step > self._versions.head.step:
            return False  # The learner would make the steps up to a later checkpoint twice.
        items = context.transport.stream(leader, OPTIMISER, codec.encode(offered.version), max_bytes=max_bytes)
        memory = self._versions.files.memory
        if (path := memory.create(max_bytes)) is not None:
            try:
                await receive_into(items, leader, offered.data_hash, path)
            except BaseException:  # Clean up after a cancellation too.
                memory.free(path)
                raise
            if self._leadership.leads and self.in_memory is not None:  # The trainer may be loading the older copy.
                memory.free(path)
                return False
            self.release_copy()
            self.in_memory = protocol.CheckpointFile(offered, str(path))
        else:
            await self._receive_to_disk(items, leader, offered)
        self._newest = offered.version
        context.log.info("copied the leader's optimiser", version=str(offered.version))
        return True

    async def _receive_to_disk(
        self, items: AsyncIterator[bytes], leader: str, offered: protocol.CheckpointInfo
    ) -> None:
        data, manifest = protocol.checkpoint_paths(self._context.home.checkpoints, offered.version)
        data.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        await receive(items, leader, offered.data_hash, data)
        await asyncio.to_thread(
            manifest.write_bytes, msgspec.json.encode(msgspec.structs.replace(offered, data=data.name))
        )
        await asyncio.to_thread(protocol.prune, data.parent, self._context.config.storage.keep_checkpoints)

    # -- the leader -------------------------------------------------------------------------------------------------

    def may_send_to(self, peer: str) -> bool:
        """Whether the peer is our standby, and our connection can afford to send it a checkpoint."""
        is_fast = CHECKPOINT_SIZE_RATIO * self._versions.max_bytes <= COPY_S * (
            self._context.transport.uplink or math.inf
        )
        return (
            is_fast and not self._saves_traffic() and self._leadership.leads and peer in self._leadership.validators()
        )

    async def _on_checkpoint(self, peer: str, body: bytes) -> bytes:
        """Answer with the manifest of a recent checkpoint, or with b"" and write one after the next step."""
        if not self.may_send_to(peer) or self.checkpoints.is_saving:
            return b""
        interval = self._context.recipe.learner.checkpoint_every or CHECKPOINT_VERSIONS
        recent = range(interval)
        newest = self.checkpoints.newest
        if newest is not None and newest.manifest.version.step == self._versions.head.step + 1:
            return b""  # The checkpoint's version is still being published.
        if newest is None or self._versions.age_of(newest.manifest.version) not in recent:
            self.checkpoints.request()
            return b""
        return codec.encode(newest.manifest)

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        if not self.may_send_to(peer):
            raise Unreachable("only the standby gets the optimiser")
        version = codec.decode(body, Version)
        newest = self.checkpoints.newest
        is_newest = newest is not None and newest.manifest.version == version
        on_disk, _ = protocol.checkpoint_paths(self._context.home.checkpoints, version)
        async for item in send(self._context, Path(newest.path) if newest and is_newest else on_disk):
            if self.checkpoints.newest is newest:
                self.checkpoints.release()  # The file is open now, and the next copy needs a new checkpoint.
            yield item
