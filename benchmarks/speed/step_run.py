"""Measures optimiser steps of one model, variant by variant, in rounds.

In: a `step.Plan`. Out: `step.Measured`.

    python -m benchmarks.speed.step_run FD FOLDER

The batch has prompts and answers of random tokens, rewards 0 or 1, log-probs as the policy gives them plus a little
noise, and ages up to 4 versions: what a step costs does not depend on what the tokens say. The learning rate is so small
that no weight moves, so every step meets the same policy.
"""

import asyncio
import contextlib
import math
import resource
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from torch.nn.utils import get_total_norm

from benchmarks.harness.measuring import read_plan, run, say
from benchmarks.recipes import plain_recipe
from benchmarks.speed.step import VARIANTS, Measured, Plan
from p2prl.objectives.registry import find_objective
from p2prl.recipe import Recipe
from p2prl.recipe.sections import ObjectiveSection
from p2prl.records import Completion, Segment, Trajectory
from p2prl.step_records import StepInput
from p2prl.trainer.collate import Rows, collate
from p2prl.trainer.logprobs import token_logprobs
from p2prl.trainer.metrics import PartialGradient, merge, summary, with_ess
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import apply_gradient, compute_gradient
from tests import factories

NOISE = 0.02  # standard deviation, added to each log-prob
MAX_AGE = 4
RATE = 1e-30
WARM_UP = ("plain", "vcpo")
LONG_S = 5.0  # a step that takes longer is reported at once
SECTIONS: dict[str, dict[str, Any]] = {
    "plain": {"name": "reinforce", "step_size": "none"},
    "plain_shared": {"name": "reinforce", "step_size": "none"},
    "vcpo": {"name": "vcpo", "step_size": "sequence"},
    "naive": {"name": "vcpo", "step_size": "sequence"},
    "a3po": {"name": "a3po", "step_size": "none"},
    "recompute": {"name": "decoupled_ppo", "step_size": "none", "prox": "recompute"},
}


async def measure(folder: Path) -> Measured:
    plan = read_plan(folder, Plan)
    torch.set_num_threads(plan.threads)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    recipe, _ = plain_recipe(plan.recipe)
    policy = Policy.load(recipe, Path(plan.models_cache) if plan.models_cache else folder / "models", device)
    step = draw(policy, plan)
    num_tokens = plan.num_groups * plan.group_size * (plan.prompt_tokens + plan.answer_tokens)
    memory = PeakMemory(device)
    rounds: list[dict[str, float]] = []
    cpu_rounds: list[dict[str, float]] = []
    peaks: dict[str, int] = {name: 0 for name in VARIANTS}
    until = time.monotonic() + plan.max_s
    for number in range(1 + plan.num_rounds):
        if number > plan.min_rounds and time.monotonic() > until:
            break
        first = number % len(VARIANTS)  # who begins changes
        wall_s: dict[str, float] = {}
        cpu_s: dict[str, float] = {}
        for variant in (*VARIANTS[first:], *VARIANTS[:first]) if number else WARM_UP:
            memory.begin()
            wall_s[variant], cpu_s[variant] = timed(policy, step, variant, recipe)
            if wall_s[variant] > LONG_S:
                say(f"round {number}: {variant} took {wall_s[variant]:.1f} s, {cpu_s[variant]:.1f} s of CPU")
            peaks[variant] = max(peaks[variant], memory.peak_bytes())
            await asyncio.sleep(0)  # here it can be stopped
        if number:
            say(f"round {number}: " + ", ".join(f"{name} {wall_s[name]:.3g} s" for name in VARIANTS))
            rounds.append(wall_s)
            cpu_rounds.append(cpu_s)
    return Measured(tuple(rounds), tuple(cpu_rounds), peaks, num_tokens, device, plan.threads)


def timed(policy: Policy, step: StepInput, variant: str, recipe: Recipe) -> tuple[float, float]:
    """Seconds of one step, by the clock and of CPU time."""
    chosen = variant_recipe(recipe, variant)
    policy.shares_prompts = variant != "plain"
    wait(policy)
    started, before = time.perf_counter(), time.process_time()
    rows = collate(step, chosen.learner.max_age)
    part = naive_part(policy, rows, chosen) if variant == "naive" else compute_gradient(policy, rows, chosen)
    done = apply_gradient(policy, merge([part]), chosen, 1.0)
    wait(policy)
    if done.skipped:
        raise RuntimeError(f"{variant}: {done.skipped}")
    return time.perf_counter() - started, time.process_time() - before


def variant_recipe(recipe: Recipe, variant: str) -> Recipe:
    learner = recipe.learner.model_copy(update={"learning_rate": RATE, "compute": "float32"})
    section = ObjectiveSection.model_validate(SECTIONS[variant])
    return recipe.model_copy(update={"objective": section, "learner": learner})


def naive_part(policy: Policy, rows: Rows, recipe: Recipe) -> PartialGradient:
    """VCPO as its authors compute it: two passes an answer, two gradients kept for each group."""
    part, batch = summary(rows), rows.batch
    vcpo = find_objective("vcpo")
    cap = vcpo.options["cap"]
    whole = [torch.zeros_like(master) for master in policy.masters.values()]
    for group in batch.group.unique().tolist():
        with_reward, without = ([torch.zeros_like(value) for value in whole] for _ in range(2))
        top = bottom = 0.0
        for row in ((batch.group == group) & batch.live).nonzero().flatten().tolist():
            picked = torch.tensor([row])
            one = batch.split(picked).to(policy.device)
            policy.zero_gradient()
            logp = token_logprobs(policy, rows, one, picked).logp
            logp.sum().backward()
            score = policy.take_gradient()
            ratio = (logp.detach() - one.behavior_logp)[one.mask].sum().item()
            omega = math.exp(min(ratio, math.log(cap))) / int(one.mask.sum())
            reward, square = float(batch.reward[row]), (omega * get_total_norm(score).item()) ** 2
            top, bottom = top + square * reward, bottom + square
            add(with_reward, score, omega * reward)
            add(without, score, omega)
            part = with_ess(part, one, logp.detach(), vcpo)
        add(whole, with_reward, -1.0)
        add(whole, without, top / bottom if bottom else 0.0)
    return replace(part, gradient=whole)


def add(total: list[torch.Tensor], gradient: list[torch.Tensor], times: float) -> None:
    for mine, value in zip(total, gradient, strict=True):
        mine.add_(value, alpha=times)


class PeakMemory:
    """The most that this process held since `begin`: GPU memory where there is a GPU, else the resident set."""

    def __init__(self, device: str) -> None:
        self._cuda = device == "cuda"

    def begin(self) -> None:
        if self._cuda:
            torch.cuda.reset_peak_memory_stats()
            return
        with contextlib.suppress(OSError):  # not Linux: the mark is that of the whole process
            Path("/proc/self/clear_refs").write_text("5")  # the kernel's high-water mark begins anew

    def peak_bytes(self) -> int:
        if self._cuda:
            return torch.cuda.max_memory_allocated()
        try:
            lines = Path("/proc/self/status").read_text().splitlines()
            return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("VmHWM:"))
        except OSError, StopIteration:
            return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * 1024


def wait(policy: Policy) -> None:
    if policy.device.type == "cuda":
        torch.cuda.synchronize()


# -- the batch ------------------------------------------------------------------------------------------------------


def draw(policy: Policy, plan: Plan) -> StepInput:
    """Make a batch of the plan's shape, the same each time."""
    source = torch.Generator().manual_seed(0)
    module: Any = policy.module
    vocabulary = module.get_input_embeddings().num_embeddings
    size = (plan.num_groups, plan.group_size, plan.answer_tokens)
    prompts = torch.randint(0, vocabulary, (plan.num_groups, plan.prompt_tokens), generator=source)
    answers = torch.randint(0, vocabulary, size, generator=source)
    logp = torch.zeros(size)
    rows = collate(step_of(policy, prompts, answers, logp), MAX_AGE)
    everyone = torch.arange(len(rows.ids))
    with torch.no_grad():
        found = token_logprobs(policy, rows, rows.batch.to(policy.device), everyone).logp
    drifted = found.cpu().view(size) + NOISE * torch.randn(size, generator=source)
    return step_of(policy, prompts, answers, drifted)


def step_of(policy: Policy, prompts: torch.Tensor, answers: torch.Tensor, logp: torch.Tensor) -> StepInput:
    groups = []
    for number, prompt in enumerate(prompts.tolist()):
        trajectories = tuple(
            trajectory(tokens.tolist(), logp[number, place], float((number + place) % 3 == 0))
            for place, tokens in enumerate(answers[number])
        )
        groups.append(
            factories.group(0, number, prompt_ids=tuple(prompt), versions=(policy.version,), trajectories=trajectories)
        )
    ids = tuple(number.to_bytes(32, "little") for number in range(len(groups)))
    ages = tuple((number % (MAX_AGE + 1),) for number in range(len(groups)))
    return StepInput(tuple(groups), ids, ages, policy.version, 1, 1.0)


def trajectory(tokens: list[int], logp: torch.Tensor, reward: float) -> Trajectory:
    data = logp.numpy().astype("<f4").tobytes()
    return Trajectory(Completion(tuple(tokens), data, (Segment(0, len(tokens)),), "length"), reward)


if __name__ == "__main__":
    raise SystemExit(run(measure))
