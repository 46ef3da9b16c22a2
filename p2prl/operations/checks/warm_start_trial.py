"""Train a recipe's warm start on this machine for `recipe try`, and say what would improve it."""

import asyncio
import math
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from statistics import fmean
from typing import IO, NamedTuple

from msgspec.structs import replace

from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.learner.demonstrations import encode_demonstrations, left_out
from p2prl.learner.images import with_images
from p2prl.learner.trainer_client import STEP_TIMEOUT_S, trainer_setup
from p2prl.learner.tried_warm_starts import Imitation, TriedWarmStart
from p2prl.learner.warm_start import imitate
from p2prl.node.startup.base_model import prepare_base
from p2prl.node.startup.inheritance import inherit
from p2prl.node.startup.trainer_child import trainer_child
from p2prl.operations.reporter import Reporter
from p2prl.planning.resources import child_threads
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import Schedule, schedule
from p2prl.records import Version
from p2prl.runtime.paths import Home
from p2prl.runtime.text import counted
from p2prl.step_records import DeltaBase, Episode
from p2prl.telemetry.status import WarmStartProgress
from p2prl.trainer import protocol

LEARNED_LOSS = 0.1  # per token; below it, the model reproduces a reply
MEMORISED = 0.5  # A loss on known rows below this share of that on new ones shows that rows are learned by heart.


class LocalWarmStart(NamedTuple):
    weights: DeltaBase
    plan: Schedule
    losses: tuple[float, ...]
    longest_reply: int  # in tokens

    @property
    def new_rows_loss(self) -> float:
        """In the first epoch, each row's loss is taken before it is trained on. So this is a held-out loss, at no cost."""
        return self._loss_at_end_of(1)

    @property
    def final_loss(self) -> float:
        return self._loss_at_end_of(self.plan.epochs)

    def _loss_at_end_of(self, epoch: int) -> float:
        per_epoch = self.plan.num_steps // self.plan.epochs
        return fmean(self.losses[: epoch * per_epoch][-max(1, per_epoch // 3) :])

    @property
    def has_learned_rows(self) -> bool:
        return self.final_loss <= LEARNED_LOSS

    @property
    def advice(self) -> str:
        losses = f"The loss ended at {self.final_loss:.2g} a token"
        if self.plan.epochs > 1:
            losses += f", and was {self.new_rows_loss:.2g} on demonstrations that were still new"
        if self.has_learned_rows and self.new_rows_loss <= LEARNED_LOSS / 2:
            return f"{losses}. So neither more epochs nor more demonstrations of the same kind would help much."
        if self.has_learned_rows:
            return f"{losses}. So more demonstrations would help, and more epochs would not."
        if self.final_loss < MEMORISED * self.new_rows_loss:
            return f"{losses}. So more demonstrations would help most, and more epochs may help too."
        return f"{losses}. The model has not learned its demonstrations yet, so more epochs would help."


def start_weights(home: Home, recipe: Recipe) -> DeltaBase | None:
    """Return the trained weights with which a successor begins. Raises ConfigError if they are not here."""
    if not recipe.start.step:
        return None
    inherit(recipe, home)
    if not (path := home.of(recipe.swarm_id).start).exists():
        raise ConfigError(
            f"version {recipe.start.step}, which this recipe starts from, is not here; start the node to fetch it"
        )
    return DeltaBase(recipe.start, str(path))


async def train_warm_start(
    home: Home, recipe: Recipe, settings: NodeConfig, log: IO[bytes], reporter: Reporter
) -> LocalWarmStart:
    """The caller vouches for the owner's consent to the recipe's code. Raises P2prlError."""
    await prepare_base(recipe, home)
    environment = EnvironmentWithCode(recipe, home, log, settings.reward)
    try:
        encoded = await encode_demonstrations(recipe, home, environment)
    finally:
        await environment.stop()
    for reason in left_out(encoded):
        reporter.warn(f"Left out of the demonstrations: {reason}.")
    episodes = [each.episode for each in encoded if each.episode]
    plan = schedule(recipe, len(episodes))
    tried = TriedWarmStart(home, recipe, episodes)
    if result := await asyncio.to_thread(tried.find):
        reporter.note("An earlier trial has trained this warm start already.")
    else:
        reporter.note(
            f"Training the warm start on {counted(len(episodes), 'demonstration')}, in {plan.num_steps:,} steps."
        )
        with tempfile.TemporaryDirectory(dir=home.scratch) as folder:
            snapshot = Path(folder) / "weights"
            result = await _train(home, recipe, settings, log, episodes, snapshot, _progress(reporter))
            tried.keep(result, snapshot)
    if result.num_left_out:
        reporter.warn(
            f"{result.num_left_out:,} demonstrations were too long for this machine's memory, and are left out."
        )
    return LocalWarmStart(
        weights=DeltaBase(Version(0, recipe.warm_start_step, result.state), str(tried.weights)),
        plan=plan,
        losses=result.losses,
        longest_reply=max(len(part) for episode in episodes for part in episode.parts[::2]),
    )


async def _train(
    home: Home,
    recipe: Recipe,
    settings: NodeConfig,
    log: IO[bytes],
    episodes: Sequence[Episode],
    snapshot: Path,
    on_step: Callable[[WarmStartProgress], bool],
) -> Imitation:
    threads = child_threads(settings)
    trainer = trainer_child(threads, home, log)
    setup = replace(trainer_setup(recipe, home, settings, threads), checkpoints=str(snapshot.with_name("checkpoints")))

    async def request(make: Callable[[int], protocol.Request]) -> protocol.Reply:
        return await trainer.request(make, timeout_s=STEP_TIMEOUT_S)

    environment = EnvironmentWithCode(recipe, home, log, settings.reward)
    try:
        if recipe.model.images.max_pixels:
            await environment.start()
        start = start_weights(home, recipe)
        await trainer.start(setup, timeout_s=STEP_TIMEOUT_S)
        if start:
            await request(lambda number: protocol.Follow(number, start.path, start.version))
        now = asyncio.get_running_loop().time
        result = await imitate(
            recipe, episodes, with_images(request, environment, recipe), recipe.start, 0, snapshot, now, on_step
        )
        assert result is not None, "a trial is never interrupted by its progress"
        return result
    finally:
        await trainer.stop()
        await environment.stop()


def _progress(reporter: Reporter) -> Callable[[WarmStartProgress], bool]:
    """Report the first step, and then each tenth."""

    def on_step(progress: WarmStartProgress) -> bool:
        step = progress.step
        if step and (step == 1 or 10 * step // progress.num_steps > 10 * (step - 1) // progress.num_steps):
            left = counted(math.ceil((progress.time_left_s or 0.0) / 60), "minute")
            reporter.note(f"step {step:,} of {progress.num_steps:,}: loss {progress.loss:.3g}, about {left} left")
        return True

    return on_step
