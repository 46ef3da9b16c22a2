"""One run of `bin/bench workers`: the swarm of `bin/bench speed-up` trains the tiny model, at fixed costs.

Only generating and training take time, and the unit of time is one step of the learner.
"""

import contextlib
import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Say
from benchmarks.learning import speed_up_run
from benchmarks.learning.speed_up import time_to
from benchmarks.learning.virtual_swarm import NUM_OLD
from benchmarks.staleness.staleness import RunSpec, recipe_of
from p2prl.recipe.presets import MAX_AGE
from p2prl.records import Group
from p2prl.runtime.paths import Home

STEP_S = 10.0
GROUP_S = STEP_S / 4  # so 8 workers just feed a step of 32 groups


class Reached(NamedTuple):
    """When the held-out reward first passed the target; None if it never did."""

    time: float | None
    num_steps: int
    groups_per_step: float  # trained on or screened out
    staleness: float


class _FixedCosts(Lockstep):
    async def generate(self, counters: Sequence[int], *args: Any, **options: Any) -> list[Group]:
        groups = await super().generate(counters, *args, **options)
        self.cpu_s["generate and score"] += GROUP_S * len(counters)
        self.scoring_s = 0.0
        return groups

    async def train(self, *args: Any, **options: Any) -> dict[str, float]:
        self.cpu_s["train and publish"] += STEP_S
        return await super().train(*args, **options)

    def _stage(self, name: str) -> contextlib.nullcontext[None]:
        return contextlib.nullcontext()


async def run(num_workers: int, screening: int, seed: int, target: float, say: Say) -> Reached:
    recipe = recipe_of(RunSpec("default", "fixed", 0, seed))
    learner = recipe.learner.model_copy(update={"screening": screening, "max_age": MAX_AGE})
    recipe = recipe.model_copy(update={"learner": learner})
    schedule = speed_up_run.Schedule(num_steps=200, every=2, num_prompts=512, num_samples=4, last_target=target)
    result = speed_up_run.Run(recipe.name, str(num_workers), seed, (f"learner.screening={screening}",))
    with tempfile.TemporaryDirectory() as folder:
        async with _FixedCosts(recipe, Home.locate(Path(folder)), say, num_old=NUM_OLD) as node:
            await speed_up_run.evaluate(node, result, schedule, 0, 0.0, say)
            if (start := result.held_out[0].reward) >= target:
                say(f"the model has a reward of {start:.2f} before any training; choose a higher --target")
                return Reached(time=0.0, num_steps=0, groups_per_step=0.0, staleness=0.0)
            await speed_up_run.train(node, recipe, result, schedule, say)
    time_s = time_to(result.held_out, target)
    return Reached(
        time=None if time_s is None else time_s / STEP_S,
        num_steps=result.held_out[-1].step,
        groups_per_step=fmean(result.metrics["groups"]),
        staleness=fmean(result.metrics["age_mean"]),
    )
