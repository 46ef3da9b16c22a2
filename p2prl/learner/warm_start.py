"""Makes the version that a recipe's demonstrations teach, in place of an ordinary step.

The supervised steps stay on the leader's machine, and only their result is published. So a leader that dies, pauses or is
deposed leaves nothing behind, and the next one starts over. No worker's data takes part, so a failure blames nobody.
Where `recipe try` has made the same steps on this machine, the leader publishes their result.
"""

import asyncio
import math
import shutil
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from statistics import fmean

from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.core.ports import EnvironmentPort
from p2prl.errors import LearnerError, OutOfMemory, P2prlError
from p2prl.leadership.store import Leadership
from p2prl.learner.demonstrations import encode_demonstrations, left_out
from p2prl.learner.images import Request
from p2prl.learner.trainer_client import TrainerClient
from p2prl.learner.tried_warm_starts import Imitation, TriedWarmStart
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

    The trainer shrinks its micro-batches to single sequences, so a step's longest one decides whether it fits. Memory may be
    short only for a while, so long rows are tried again, at growing intervals.
    """

    def __init__(self, episodes: Sequence[Episode], request: Request) -> None:
        self._episodes = episodes
        self._request = request
        self._longest_fitted = 0
        self._too_long = math.inf
        self._num_shortened = 0  # the steps that had a row which was taken to be too long
        self._trained = set[Episode]()

    @property
    def num_left_out(self) -> int:
        return sum(each not in self._trained for each in self._episodes)

    async def step(self, request: Callable[[int], protocol.Imitate]) -> protocol.Reply:
        """Raises OutOfMemory where a few long demonstrations are not the cause."""
        whole = request(0)
        fitting = self._without_long(whole)
        if fitting != whole:
            self._num_shortened += 1
            fitting = whole if self._num_shortened.bit_count() == 1 else fitting
        while True:
            longest = max(map(length_of, fitting.episodes))
            try:
                reply = await self._request(lambda number, fitting=fitting: replace(fitting, id=number))
            except OutOfMemory:
                self._too_long = min(self._too_long, longest)
                num_too_long = sum(length_of(each) >= self._too_long for each in self._episodes)
                if longest <= self._longest_fitted or 2 * num_too_long > len(self._episodes):
                    raise
                fitting = self._without_long(whole)
            else:
                self._longest_fitted = max(self._longest_fitted, longest)
                self._too_long = math.inf if longest >= self._too_long else self._too_long
                self._trained.update(fitting.episodes if fitting.rate else ())
                return reply

    def _without_long(self, request: protocol.Imitate) -> protocol.Imitate:
        if kept := tuple(each for each in request.episodes if length_of(each) < self._too_long):
            return replace(request, episodes=kept)
        # The trainer counts its steps, and the last one writes the weights. So this one is made, at a rate of 0.
        return replace(request, episodes=(min(self._episodes, key=length_of),), rate=0.0)


async def imitate(
    recipe: Recipe,
    episodes: Sequence[Episode],
    request: Request,
    parent: Version,
    term: int,
    snapshot: Path,
    now: Callable[[], float],
    on_step: Callable[[WarmStartProgress], bool],
) -> Imitation | None:
    """Make all steps with a trainer that holds `parent`. Before each, `on_step` says whether to go on. Raises P2prlError."""
    began = now()
    requests = imitation_requests(recipe, episodes, parent, term, snapshot)
    fitting = FittingSteps(episodes, request)
    losses: list[float] = []
    progress = WarmStartProgress(num_steps=len(requests))
    for each in requests:
        if not on_step(progress):
            return None
        reply = await fitting.step(each)
        assert isinstance(reply, protocol.Imitated)
        losses.append(reply.loss)
        time_left_s = (now() - began) * (len(requests) / len(losses) - 1)
        loss = _recent_loss(losses, len(requests))
        progress = WarmStartProgress(step=len(losses), num_steps=len(requests), loss=loss, time_left_s=time_left_s)
        if reply.version is not None:
            return Imitation(
                state=reply.version.hash,
                losses=tuple(losses),
                num_rows=len(episodes) - fitting.num_left_out,
                num_left_out=fitting.num_left_out,
                took_s=now() - began,
            )
    raise AssertionError("the last step gives a version")


def _recent_loss(losses: Sequence[float], num_steps: int) -> float:
    return fmean(losses[-max(1, num_steps // 10) :])


class WarmStart:
    def __init__(
        self, context: NodeContext, leadership: Leadership, environment: EnvironmentPort, trainer: TrainerClient
    ) -> None:
        self._context = context
        self._leadership = leadership
        self._environment = environment
        self._trainer = trainer
        self._logged_at = 0.0

    async def make(self, parent: Version, snapshot: Path) -> StepReport | None:
        """Train, and write the weights to `snapshot`. Returns None if it was interrupted. Raises LearnerError."""
        try:
            return await self._make(parent, snapshot)
        except (P2prlError, OSError) as error:
            raise LearnerError(f"the warm start failed: {error}") from error
        finally:
            self._context.measures.warm_start = None

    async def _make(self, parent: Version, snapshot: Path) -> StepReport | None:
        context = self._context
        recipe = context.recipe
        term = self._leadership.term
        encoded = await encode_demonstrations(recipe, context.home, self._environment)
        for reason in left_out(encoded):
            context.log.warning("demonstrations are left out", why=reason)
        episodes = [each.episode for each in encoded if each.episode]
        tried = TriedWarmStart(context.home, recipe, episodes)
        if result := await asyncio.to_thread(tried.find):
            context.log.info("the warm start is the one that `recipe try` has trained")
            await asyncio.to_thread(shutil.copyfile, tried.weights, snapshot)
            made = Version(term, parent.step + 1, result.state)
            await self._trainer.request(lambda number: protocol.Follow(number, str(tried.weights), made, made.step))
        else:
            num_steps = schedule(recipe, len(episodes)).num_steps
            context.log.info("the warm start begins", demonstrations=len(episodes), steps=num_steps)
            self._logged_at = context.now()
            on_step = partial(self._on_step, term)
            result = await imitate(
                recipe, episodes, self._trainer.request, parent, term, snapshot, context.now, on_step
            )
        if result is None or not self._still_leads(term):
            context.log.info("the warm start is interrupted, and will begin anew")
            return None
        if result.num_left_out:
            context.log.notice(
                "demonstrations_left_out",
                f"the warm start left out {result.num_left_out:,} of {len(episodes):,} demonstrations, which were too "
                "long for this node's memory",
                f"to train on all, free some memory and make it anew with `p2prl recipe continue --version {parent.step}`",
            )
        return StepReport(
            version=Version(term, parent.step + 1, result.state),
            path=str(snapshot),
            contents=(),
            on_policy_ess=1.0,
            metrics={
                DEMONSTRATIONS: result.num_rows,
                "warm_start_first_loss": result.losses[0],
                "warm_start_loss": _recent_loss(result.losses, len(result.losses)),
                "warm_start_s": result.took_s,
            },
            num_answers=0,
            num_tokens=0,
            wall_s=0.0,  # It says nothing about the time of a step.
            log_ratios=(),
        )

    def _on_step(self, term: int, progress: WarmStartProgress) -> bool:
        context = self._context
        context.measures.warm_start = progress
        if context.now() - self._logged_at >= LOG_INTERVAL_S:
            self._logged_at = context.now()
            context.log.info(
                "warm start", step=f"{progress.step} of {progress.num_steps}", loss=round(progress.loss or 0, 3)
            )
        return self._still_leads(term) and self._trainer.holds_head and not context.pause.reason

    def _still_leads(self, term: int) -> bool:
        return self._leadership.leads and self._leadership.term == term
