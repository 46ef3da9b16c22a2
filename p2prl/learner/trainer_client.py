"""The daemon's handle on its trainer process: starts it, sends it requests, and knows which weights it holds."""

import asyncio
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

from msgspec.structs import replace

from p2prl.config import NodeConfig
from p2prl.core.context import NodeContext
from p2prl.core.gpu_lock import GpuLock
from p2prl.core.ports import ChildPort, EnvironmentPort
from p2prl.learner.images import with_images
from p2prl.learning_signal import EqualRewards
from p2prl.models.lora_rule import targets_warning
from p2prl.recipe import Recipe
from p2prl.records import Hash
from p2prl.runtime.children import ChildDied
from p2prl.runtime.paths import Home
from p2prl.trainer import protocol
from p2prl.versions.store import Versions

STEP_TIMEOUT_S = 900.0  # The start gets as long, since a large model may load from a slow disk.


def trainer_setup(recipe: Recipe, home: Home, config: NodeConfig, threads: int) -> protocol.Setup:
    return protocol.Setup(
        recipe_json=recipe.model_dump_json(by_alias=True),
        models_cache=str(home.models),
        checkpoints=str(home.checkpoints),
        threads=threads,
        pass_tokens=config.learner.pass_tokens,
        num_ranks=0 if config.learner.gpus == "all" else 1,
        keep_checkpoints=config.storage.keep_checkpoints,
    )


class TrainerClient:
    def __init__(
        self,
        context: NodeContext,
        versions: Versions,
        process: ChildPort,
        threads: int,
        gpu_lock: GpuLock,
        kl_reference: Callable[[], Awaitable[Path | None]],
        environment: EnvironmentPort,
    ) -> None:
        self._send = with_images(
            lambda make: process.request(make, timeout_s=STEP_TIMEOUT_S), environment, context.recipe
        )
        self._kl_reference = kl_reference
        self._context = context
        self._versions = versions
        self._process = process
        self._threads = threads
        self._gpu_lock = gpu_lock
        gpu_lock.end_turn = self._end_turn
        self._has_started_on_gpu = False
        self._got_sigkill = False
        self._loaded_id: Hash | None = None
        self.equal_rewards = EqualRewards()  # The trainer declares this when it starts.

    @property
    def alive(self) -> bool:
        return self._process.alive

    @property
    def loaded_id(self) -> Hash | None:
        """The manifest whose weights the trainer has, or from which it has made a step that is not published yet."""
        return self._loaded_id

    @property
    def holds_head(self) -> bool:
        return self._loaded_id == self._versions.head_id

    def forget_weights(self) -> None:
        """Note that the trainer's weights are unknown or unwanted, so that it has to load the head again."""
        self._loaded_id = None

    def on_step_published(self) -> None:
        """Note that the trainer's own step has become the head. Weights that were forgotten meanwhile stay so."""
        if 0 < self._context.recipe.kl_reference_step == self._versions.head.step:
            self._loaded_id = None  # Loading the head gives the trainer the new reference.
        elif self._loaded_id is not None:
            self._loaded_id = self._versions.head_id

    async def start(self) -> None:
        context = self._context
        self._loaded_id = None
        self._has_started_on_gpu = False
        if warning := targets_warning(context.recipe.learner):
            context.log.warning(warning)
        # The previous process may have left temporary files.
        await asyncio.to_thread(self._versions.files.sweep, os.getpid())
        setup = replace(
            trainer_setup(context.recipe, context.home, context.config, self._threads),
            was_killed=self._got_sigkill,
            shares_gpu=self._gpu_lock.shared,
        )
        ready: protocol.Ready = await self._process.start(setup, timeout_s=STEP_TIMEOUT_S)
        self._got_sigkill = False
        self._has_started_on_gpu = ready.device == "cuda"
        self.equal_rewards = ready.equal_rewards
        self._log_notes(ready.notes)

    async def stop(self) -> None:
        await self._process.stop()
        self._loaded_id = None

    async def load_head(self) -> None:
        """Load the head's weights, which must be on this node. The head may have moved on when this returns."""
        versions = self._versions
        reference = str(await self._kl_reference() or "")
        head_id = versions.head_id
        head = versions.head
        path = str(versions.state_path(head))
        recovery_step = versions.restart_step
        with versions.reading(head):
            await self.request(lambda number: protocol.Follow(number, path, head, recovery_step, reference))
        self._loaded_id = head_id

    async def request(self, make: Callable[[int], protocol.Request]) -> protocol.Reply:
        """Send the request that `make` builds from an id. Raises P2prlError if it fails or the process ends."""
        try:
            reply = await self._send(make)
        except ChildDied as error:
            self._got_sigkill = error.killed
            raise
        if isinstance(reply, protocol.Followed | protocol.Trained):
            self._log_notes(reply.notes)
        return reply

    async def _end_turn(self) -> None:
        if self._has_started_on_gpu and self.alive:
            await self.request(protocol.EndTurn)

    def _log_notes(self, notes: tuple[protocol.Note, ...]) -> None:
        log = self._context.log
        for note in notes:
            (log.warning if note.is_warning else log.info)("learner", note=note.text)
