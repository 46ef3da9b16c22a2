"""Makes the version that a recipe's demonstrations teach, in place of an ordinary step.

The supervised steps stay on the leader's machine, and only their result is published. So a leader that dies, pauses or is
deposed leaves nothing behind, and the next one starts over. No worker's data takes part, so a failure blames nobody.
"""

import math
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.errors import LearnerError, OutOfMemory, P2prlError
from p2prl.leadership.store import Leadership
from p2prl.learner.demonstrations import encode_demonstrations, left_out
from p2prl.learner.trainer_client import TrainerClient
from p2prl.recipe import Recipe
from p2prl.recipe.warm_start import schedule
from p2prl.records import Version
from p2prl.step_records import DEMONSTRATIONS, Episode, StepReport
from p2prl.telemetry.status import WarmStartProgress
from p2prl.trainer import protocol

LOG_INTERVAL_S = 30.0


def imitation_requests(
    recipe: Recipe, episodes: Sequence[Episode], parent: Version, term: int, snapshot: Path
) -> list[Callable[[int], protocol.Imitate]]:
    """Return the trainer's requests, which lack only their ids. The recipe's `attempt` decides on the order of the rows."""
    plan = schedule(recipe, len(episodes))
    return [
        partial(
            protocol.Imitate,
            parent=parent,
            term=term,
            number=number,
            episodes=tuple(episodes[row] for row in rows),
            rate=plan.rate(number),
            snapshot=str(snapshot) if number + 1 == plan.num_steps else "",
        )
        for number, rows in enumerate(plan.batches(recipe.attempt))
    ]


def length_of(episode: Episode) -> int:
    return len(episode.prompt_ids) + sum(map(len, episode.parts))


class FittingSteps:
    """Leaves out the demonstrations that are too long for the trainer's memory, since each attempt would end at them.

    The trainer shrinks its micro-batches to single sequences, so a step's longest one decides whether it fits.
    """

    def __init__(self, episodes: Sequence[Episode], trainer: TrainerClient) -> None:
        self._episodes = episodes
        self._trainer = trainer
        self._longest_fitted = 0
        self._too_long = math.inf

    @property
    def num_left_out(self) -> int:
        return sum(length_of(each) >= self._too_long for each in self._episodes)

    async def step(self, request: Callable[[int], protocol.Imitate]) -> protocol.Reply:
        """Raises OutOfMemory where a few long demonstrations are not the cause."""
        while True:
            fitting = self._without_long(request(0))
            longest = max(map(length_of, fitting.episodes))
            try:
                reply = await self._trainer.request(lambda number, fitting=fitting: replace(fitting, id=number))
            except OutOfMemory:
                self._too_long = longest
                if longest <= self._longest_fitted or 2 * self.num_left_out > len(self._episodes):
                    raise
            else:
                self._longest_fitted = max(self._longest_fitted, longest)
                return reply

    def _without_long(self, request: protocol.Imitate) -> protocol.Imitate:
        if kept := tuple(each for each in request.episodes if length_of(each) < self._too_long):
            return replace(request, episodes=kept)
        # The trainer counts its steps, and the last one writes the weights. So this one is made, at a rate of 0.
        return replace(request, episodes=(min(self._episodes, key=length_of),), rate=0.0)


class WarmStart:
    def __init__(
        self, context: NodeContext, leadership: Leadership, environment: EnvironmentPort, trainer: TrainerClient
    ) -> None:
        self._context = context
        self._leadership = leadership
        self._environment = environment
        self._trainer = trainer

    async def make(self, parent: Version, snapshot: Path) -> StepReport | None:
        """Train, and write the weights to `snapshot`. Returns None if it was interrupted. Raises LearnerError."""
        try:
            return await self._train(parent, snapshot)
        except P2prlError as error:
            raise LearnerError(f"the warm start failed: {error}") from error
        finally:
            self._context.measures.warm_start = None

    async def _train(self, parent: Version, snapshot: Path) -> StepReport | None:
        context = self._context
        began = logged_at = context.now()
        term = self._leadership.term
        encoded = await encode_demonstrations(context.recipe, context.home, self._environment)
        for reason in left_out(encoded):
            context.log.warning("demonstrations are left out", why=reason)
        episodes = [each.episode for each in encoded if each.episode]
        requests = imitation_requests(context.recipe, episodes, parent, term, snapshot)
        context.log.info("the warm start begins", demonstrations=len(episodes), steps=len(requests))
        losses: list[float] = []
        fitting = FittingSteps(episodes, self._trainer)
        progress = WarmStartProgress(num_steps=len(requests))
        for number, request in enumerate(requests):
            context.measures.warm_start = progress
            if not self._may_go_on(term):
                context.log.info("the warm start is interrupted, and will begin anew")
                return None
            reply = await fitting.step(request)
            assert isinstance(reply, protocol.Imitated)
            losses.append(reply.loss)
            progress = _progress(losses, len(requests), context.now() - began)
            if context.now() - logged_at >= LOG_INTERVAL_S:
                logged_at = context.now()
                context.log.info(
                    "warm start", step=f"{number + 1} of {len(requests)}", loss=round(progress.loss or 0, 3)
                )
            if reply.version is not None:
                if fitting.num_left_out:
                    why = f"{fitting.num_left_out:,} of {len(episodes):,} are too long for this node's memory"
                    context.log.warning("demonstrations are left out", why=why)
                metrics = {
                    DEMONSTRATIONS: len(episodes) - fitting.num_left_out,
                    "warm_start_first_loss": losses[0],
                    "warm_start_loss": progress.loss or 0.0,
                    "warm_start_s": context.now() - began,
                }
                return StepReport(
                    version=reply.version,
                    path=str(snapshot),
                    contents=(),
                    on_policy_ess=1.0,
                    metrics=metrics,
                    num_answers=0,
                    num_tokens=0,
                    wall_s=0.0,  # It says nothing about the time of a step.
                    log_ratios=(),
                )
        raise AssertionError("the last step gives a version")

    def _may_go_on(self, term: int) -> bool:
        leadership = self._leadership
        still_leads = leadership.leads and leadership.term == term
        return still_leads and self._trainer.holds_head and not self._context.pause.reason


def _progress(losses: list[float], num_steps: int, took_s: float) -> WarmStartProgress:
    recent = losses[-max(1, num_steps // 10) :]
    return WarmStartProgress(
        step=len(losses),
        num_steps=num_steps,
        loss=sum(recent) / len(recent),
        time_left_s=took_s * (num_steps / len(losses) - 1),
    )
