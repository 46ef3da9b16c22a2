"""One training run of `bin/bench off-policy`, with a node's real engine, environment and trainer.

Runs with one seed are paired: step t has the same prompts in each. A group with a delay of S is generated while version
max(0, t - S) is loaded, and waits until step t.
"""

import re
from statistics import fmean
from typing import Any

import msgspec

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Say
from benchmarks.staleness import delay_distributions
from benchmarks.staleness.staleness import with_objective
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe, presets
from p2prl.records import Group

METRICS = (
    *("reward_mean", "entropy", "completion_length", "age_mean", "lr", "clip_fraction"),
    *("ess_ratio", "kl"),
)
LEARNER_KEYS = ("groups_per_step", "learning_rate", "optimiser", "betas", "relative_grad_norm", "training", "versions")
NUM_SAMPLES = 8  # completions that a run keeps for reading


class Evaluation(msgspec.Struct, frozen=True):
    num_prompts: int
    num_samples: int  # for each prompt; 0 means one greedy completion
    num_validation: int = 0  # further prompts, by which settings are chosen


class Arm(msgspec.Struct, frozen=True):
    objective: str  # see `recipe_for`
    staleness: str  # see `schedule`


class Run(msgspec.Struct):
    task: str  # the recipe's name
    settings: dict[str, Any]
    evaluation: Evaluation
    arm: Arm
    seed: int
    held_out: dict[int, float] = {}  # the mean reward, by step
    validation: dict[int, float] = {}
    metrics: dict[str, list[float]] = {}
    samples: list[str] = []  # of the last evaluation
    cpu_s: float = 0.0


def recipe_for(recipe: Recipe, objective: str) -> Recipe:
    """Return the recipe with the objective `NAME:KEY=VALUE:...`.

    `default` is the recipe's own, and the name of a preset's objective stands for that preset. Any other objective runs
    without p2prl's own rules for the step size.
    """
    name, *choices = objective.split(":")
    if name == "default":
        keys = recipe.objective.model_dump()
    elif name in presets.OBJECTIVES:
        keys = {"step_unsolved": True} | presets.OBJECTIVES[name]
    else:
        return with_objective(recipe, objective, {"warmup_steps": 0} if "learning_rate=" in objective else {})
    keys |= keys.pop("options") | {"relative_grad_norm": recipe.learner.relative_grad_norm}
    spelled_out = [f"{key}={value}".lower() for key, value in keys.items()]
    return with_objective(recipe, ":".join([keys["name"], *spelled_out, *choices]), {})


def settings_of(recipe: Recipe) -> dict[str, Any]:
    """Return what must be equal for a saved run to be reused. The swarm id would also change with keys of the network."""
    return {
        "model": recipe.model.hash[:16],
        "sampling": recipe.sampling.model_dump(mode="json", exclude_defaults=True),
        "objective": recipe.objective.model_dump(mode="json", exclude_defaults=True),
        "learner": recipe.learner.model_dump(mode="json", include=set(LEARNER_KEYS))
        | recipe.learner.model_dump(include={"warmup_steps"}, exclude_defaults=True)
        | recipe.learner.lora.model_dump(include={"rank", "alpha"}, exclude_defaults=True),
    }


def schedule(staleness: str, seed: int, num_steps: int, num_groups: int) -> tuple[tuple[int, ...], ...]:
    """Return the version that generates each group of each step.

    `24` delays every group by 24 versions, `0+24` gives a step's groups these delays in turn, and `lognormal:24` or
    `weibull:24` draws delays with a mean of 24 from the GEPO paper's distributions. `22-26` is a worker that loads every
    fifth version and generates five batches at once, which is faster for a small model.
    """
    if drawn := re.fullmatch(r"(\w+):(\d+)", staleness):
        return delay_distributions.schedule(drawn[1], int(drawn[2]), seed, num_steps, num_groups)
    if (span := re.fullmatch(r"(\d+)-(\d+)", staleness)) and (period := int(span[2]) - int(span[1]) + 1) > 0:
        return tuple((max(0, step - int(span[1])) // period * period,) * num_groups for step in range(num_steps))
    if not re.fullmatch(r"\d+(\+\d+)*", staleness):
        raise ConfigError(f"{staleness!r} is not a valid staleness. Write it like 24, 22-26, 0+24 or lognormal:24")
    delays = [int(delay) for delay in staleness.split("+")]
    return tuple(
        tuple(max(0, step - delays[slot % len(delays)]) for slot in range(num_groups)) for step in range(num_steps)
    )


async def train(node: Lockstep, run: Run, num_steps: int, every: int, say: Say) -> None:
    """Train from version 0, and fill in the run."""
    recipe = recipe_for(node.recipe, run.arm.objective)
    await node.start_trainer(recipe)
    began_s = node.cpu_s.total()
    if 0 not in run.held_out:
        await _evaluate(node, run, 0, say)
    size = recipe.learner.groups_per_step
    waiting: dict[int, Group] = {}  # by counter
    stride = max(1000, size)
    plan = schedule(run.arm.staleness, run.seed, num_steps, size)
    for step, due in enumerate(delay_distributions.drawn_at(plan)):
        if due and node.rollouts.engine.version != node.head.version:
            await node.load()
        groups = await node.generate([stride * later + slot for later, slot in due], run.seed)
        waiting |= {group.counter: group for group in groups}
        batch = [waiting.pop(counter) for counter in sorted(waiting) if counter // stride == step]
        metrics = await node.train(batch, publishes=False)
        for name in METRICS:
            run.metrics.setdefault(name, []).append(float(f"{metrics.get(name, 0.0):.3g}"))
        if (step + 1) % every == 0 or step + 1 == num_steps:
            await _evaluate(node, run, step + 1, say)
        run.cpu_s = round(node.cpu_s.total() - began_s)
        say(f"step {step + 1} of {num_steps}: training reward {metrics['reward_mean']:.3f}, {run.cpu_s} CPU s")


async def _evaluate(node: Lockstep, run: Run, step: int, say: Say) -> None:
    evaluation = run.evaluation
    groups = await node.held_out(evaluation.num_prompts + evaluation.num_validation, evaluation.num_samples)
    groups.sort(key=lambda group: group.index)  # they come by length, which would bias the split
    rewards = [fmean(each.reward for each in group.answers) for group in groups]
    run.held_out[step] = round(fmean(rewards[: evaluation.num_prompts]), 4)
    if evaluation.num_validation:
        run.validation[step] = round(fmean(rewards[evaluation.num_prompts :]), 4)
    run.samples = [group.answers[0].turns[0].text for group in groups[:: max(1, len(groups) // NUM_SAMPLES)]]
    say(f"{run.arm}, seed {run.seed}, step {step}: held-out reward {run.held_out[step]:.3f}")
