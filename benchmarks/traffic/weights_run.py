"""Makes real optimiser steps of a model, and measures the delta of each.

In: a `weights.Plan`. Out: the `deltas.Pair`s of the last steps at each learning rate.

    python -m benchmarks.traffic.weights_run FD FOLDER

The steps are a node's: groups drawn and judged under the version that the step starts from, trained on by the learner.
Nothing scales the learning rate.
"""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import torch

from benchmarks.harness.measuring import read_plan, run, say
from benchmarks.harness.sampler import Sampler
from benchmarks.recipes import plain_recipe
from benchmarks.traffic import deltas
from benchmarks.traffic.weights import Plan
from p2prl.recipe import Recipe
from p2prl.records import Group, Version
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import merge
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient

MAX_DRAWS = 4  # times the groups of a step: a group whose answers all have one reward teaches nothing


async def measure(folder: Path) -> list[deltas.Pair]:
    plan = read_plan(folder, Plan)
    torch.set_num_threads(plan.threads)
    pairs: list[deltas.Pair] = []
    for rate in plan.rates:
        parent, child = folder / "parent.state", folder / "child.state"
        for step in Training(plan, rate, folder).steps(parent, child):
            await asyncio.sleep(0)  # here it can be stopped
            said = f"rate {rate:g}, step {step}"
            if step >= plan.first_step:
                pair = deltas.measure(parent, child, folder, rate=rate, step=step, threads=plan.threads)
                pairs.append(pair)
                said += (
                    f": delta {pair.num_bytes['delta'] / pair.full_bytes:.3%} of the full size; in times of zstd -3, "
                )
                said += f"encode {pair.over_zstd('delta'):.2f}, apply {pair.over_zstd('apply'):.2f}"
            say(said)
    return pairs


class Training:
    """A learner with a sampler beside it."""

    def __init__(self, plan: Plan, rate: float, folder: Path) -> None:
        self._plan, self._folder, self._recipe = plan, folder, _recipe(plan, rate)
        cache = Path(plan.models_cache) if plan.models_cache else folder / "models"
        device = "cuda" if torch.cuda.is_available() else "cpu"
        self._policy = Policy.load(self._recipe, cache, device)
        self._sampler = Sampler(self._recipe, cache, device=device)
        self._num_drawn = 0

    def steps(self, parent: Path, child: Path) -> Iterator[int]:
        """Yield the number of each step once it led from the state in `parent` to that in `child`."""
        version = self._policy.version
        current = self._folder / "current.state"
        self._policy.write_weights(current)
        _link(current, parent)
        for step in range(1, self._plan.num_steps + 1):
            self._sampler.load(current, version)
            groups = self._draw()
            ids = tuple(number.to_bytes(32, "little") for number in range(len(groups)))
            batch = StepInput(groups, ids, ((0,),) * len(groups), version, 1, 1.0)
            rows = collate(batch, self._recipe.learner.max_age)
            made = apply_gradient(
                self._policy, merge([compute_gradient(self._policy, rows, self._recipe)]), self._recipe, 1.0
            )
            if made.skipped:
                raise RuntimeError(made.skipped)
            version = self._policy.version = Version(1, step, self._policy.write_weights(current))
            _link(current, child)
            yield step
            child.replace(parent)

    def _draw(self) -> tuple[Group, ...]:
        """Draw the groups of a step, with different rewards in each as far as MAX_DRAWS allows."""
        wanted, groups = self._plan.num_groups, []
        for left in reversed(range(MAX_DRAWS * wanted)):
            self._num_drawn += 1
            ((group, result),) = self._sampler.draw([self._num_drawn], self._num_drawn)
            if len(set(result.rewards)) > 1 or left < wanted - len(groups):
                groups.append(group)
            if len(groups) == wanted:
                break
        return tuple(groups)


def _link(current: Path, name: Path) -> None:
    """Keep a state under another name: the policy writes a new file each time, never into an old one."""
    name.unlink(missing_ok=True)
    name.hardlink_to(current)


def _recipe(plan: Plan, rate: float) -> Recipe:
    recipe, _ = plain_recipe(plan.recipe)
    learner = {"learning_rate": rate, "micro_batch_tokens": plan.micro_batch_tokens}
    return recipe.model_copy(
        update={
            "learner": recipe.learner.model_copy(update=learner),
            "objective": recipe.objective.model_copy(update={"step_size": "none"}),
            "sampling": recipe.sampling.model_copy(update={"max_new_tokens": plan.answer_tokens}),
        }
    )


if __name__ == "__main__":
    raise SystemExit(run(measure))
