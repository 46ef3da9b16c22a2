"""Decides when the leader saves its optimiser, and has the trainer do that while it computes the next gradient.

Checkpoints on the disk let a learner go on after a restart. Those that only the standby asked for are
needed within seconds or never, so they stay in memory where there is room.

A stop writes a checkpoint if one is owed (`is_owed`). A pause writes none, so that it frees the machine at once.
"""

import asyncio
import contextlib
from pathlib import Path

import msgspec

from p2prl.core.context import NodeContext
from p2prl.core.supervisor import end_tasks
from p2prl.errors import P2prlError
from p2prl.learner.trainer_client import TrainerClient
from p2prl.planning.resources import CHECKPOINT_SIZE_RATIO, CHECKPOINT_VERSIONS, checkpoint_interval_s
from p2prl.records import Version
from p2prl.trainer import protocol
from p2prl.versions.store import Versions


class Checkpoints:
    def __init__(self, context: NodeContext, versions: Versions) -> None:
        self._context = context
        self._versions = versions
        self._task: asyncio.Task[None] | None = None
        self._saved_at = context.now()
        self._num_unsaved = 0  # This counts this node's steps since its last checkpoint on the disk.
        self._is_requested = False
        self.newest: protocol.CheckpointFile | None = None  # The standby may copy this checkpoint.

    @property
    def is_saving(self) -> bool:
        return self._task is not None and not self._task.done()

    @property
    def is_owed(self) -> bool:
        """Whether a stop would lose more steps' optimiser state than with the usual interval of versions."""
        return not self._context.recipe.learner.checkpoint_every and self._num_unsaved >= CHECKPOINT_VERSIONS

    def request(self) -> None:
        """Ask for a checkpoint after the next step, for the standby."""
        self._is_requested = True

    async def after_step(self, version: Version, trainer: TrainerClient, *, is_last: bool) -> None:
        """Begin a checkpoint of the trainer's `version`, if one is due."""
        learner = self._context.recipe.learner
        self._num_unsaved += 1
        if learner.checkpoint_every:
            is_regular = version.step % learner.checkpoint_every == 0
        else:
            interval_s = checkpoint_interval_s(self._versions.max_bytes)
            is_regular = self.is_owed and self._context.now() - self._saved_at >= interval_s
        if is_regular or is_last:
            await self.begin(trainer)
        elif self._is_requested and not self.is_saving:
            await self.begin(trainer, is_for_standby=True)

    async def begin(self, trainer: TrainerClient, *, is_for_standby: bool = False) -> None:
        """Send the request, before any other that follows this call."""
        await self.finish()
        self._is_requested = False
        self.release()
        num_bytes = CHECKPOINT_SIZE_RATIO * self._versions.max_bytes
        in_memory = self._versions.files.memory.create(num_bytes) if is_for_standby else None
        if in_memory is None:
            self._saved_at = self._context.now()
            self._num_unsaved = 0
        self._task = asyncio.create_task(self._save(trainer, in_memory), name="checkpoint")
        await asyncio.sleep(0)

    async def finish(self) -> None:
        if self._task is not None:
            await asyncio.wait({self._task})

    def optimiser_lost(self) -> None:
        """Note that the trainer no longer has the optimiser state of this node's steps."""
        self._num_unsaved = 0

    async def _save(self, trainer: TrainerClient, in_memory: Path | None) -> None:
        try:
            reply = await trainer.request(lambda number: protocol.Checkpoint(number, str(in_memory or "")))
            assert isinstance(reply, protocol.Checkpointed)
            self.newest = reply.file
        except P2prlError as error:
            self._context.log.error("no checkpoint", why=str(error)[:300])  # Versions are still published without it.
        finally:
            if in_memory is not None and self.newest is None:
                self._versions.files.memory.free(in_memory)

    def release(self) -> None:
        """Stop offering the newest checkpoint, and free its memory. A transfer under way goes on."""
        if self.newest is not None:
            self._versions.files.memory.free(Path(self.newest.path))
        self.newest = None

    async def stop(self) -> None:
        await end_tasks([self._task] if self._task else [])
        self._task = None
        self.release()


def drop_taken_back(folder: Path, versions: Versions) -> None:
    """Delete the checkpoints of versions that were taken back. They would be restored once the run is at their step again."""
    for path in list(folder.glob("*.json")):
        with contextlib.suppress(OSError, msgspec.MsgspecError):
            version = msgspec.json.decode(path.read_bytes(), type=protocol.CheckpointInfo).version
            if versions.was_taken_back(version):
                path.unlink()
                protocol.checkpoint_paths(folder, version)[0].unlink()
