"""One run of `bin/bench thinning`.

All runs are in this process, on groups that are one version old. Gradients, parts and steps are the node's own code. In
the arms "killed" the standby takes over every KILL_EVERY versions, with a checkpoint that is 7 versions old, or with
"empty" none. "thinned, same rate" is another name of "thinned".
"""

import math
import statistics
from pathlib import Path

import torch

from benchmarks.harness.sampler import Sampler
from p2prl.learner.committee.leader import unit_of
from p2prl.models.load import prepare
from p2prl.recipe import Recipe
from p2prl.records import Version
from p2prl.runtime import codec
from p2prl.step_records import StepInput
from p2prl.trainer import checkpoint, protocol
from p2prl.trainer.collate import collate
from p2prl.trainer.metrics import PartialGradient
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import partials
from p2prl.trainer.parallel.gradient_sum import GradientSum
from p2prl.trainer.parallel.partials import weights_sample
from p2prl.trainer.step import apply_gradient, compute_gradient
from p2prl.trainer.trainer import Trainer

NUM_LOTS = 4
SHARES = {"whole": 1.0, "a tenth": 0.1}  # by arm; else the recipe's
KILL_EVERY, COPY_AT = 20, {"thinned-killed": 12, "one-killed": 12}  # versions


def run(recipe: Recipe, arm: str, seed: int, num_versions: int, num_prompts: int, models: Path, folder: Path) -> dict:
    """Train, and return the rewards with the size of the largest part and the distance that the weights have moved."""
    torch.set_num_threads(1)
    sampler, policy = Sampler(recipe, models, seed, precision=recipe.learner.compute), Policy.load(recipe, models)
    weights, size = folder / "weights.safetensors", recipe.learner.groups_per_step
    # The same gradient in less time: groups without advantages get no backward pass.
    keys = {"fill_step": True, "part_share": SHARES.get(arm, recipe.learner.part_share)}
    recipe = recipe.model_copy(update={"learner": recipe.learner.model_copy(update=keys)})
    base = prepare(recipe.model.source, models, lambda _: None).weights
    sampler.load(base, policy.version)
    rho_on, rewards, part_bytes = 0.0, [], 0
    for number in range(num_versions):
        groups = tuple(group for group, _ in sampler.draw(range(number * size, (number + 1) * size), number))
        sampler.load(weights if number else base, policy.version)
        ids = tuple(codec.content_hash(codec.encode(group)) for group in groups)
        step = StepInput(groups, ids, ((min(number, 1),),) * size, policy.version, 1, rho_on)
        if arm.startswith("one"):
            part = gradient(policy, step, recipe)
        else:
            part = _shared_gradient(policy, step, recipe, folder / "part")
            part_bytes = max(part_bytes, (folder / "part").stat().st_size)
        rho_on = apply_gradient(policy, part, recipe, rho_on).rho_on
        policy.version = Version(1, number + 1, policy.write_weights(weights))
        rewards.append(round(statistics.fmean(each.reward for group in groups for each in group.trajectories), 3))
        if "killed" in arm and number % KILL_EVERY == KILL_EVERY - 1:
            policy = _next_leader(policy, recipe, models, weights)
        if number % KILL_EVERY == COPY_AT.get(arm):
            checkpoint.save(policy, folder / "checkpoints", 0.0)
    sampler.load(weights, policy.version)
    share = part_bytes / base.stat().st_size
    pairs = zip(policy.trained, Policy.load(recipe, models).trained, strict=True)
    moved = math.hypot(*(torch.dist(now.float(), first.float()).item() for now, first in pairs))
    found = {"held_out": sampler.reward(num_prompts), "part_share": round(share, 5), "moved": round(moved, 4)}
    return found | {"training": rewards}


def _next_leader(dead: Policy, recipe: Recipe, models: Path, weights: Path) -> Policy:
    """Return the standby's policy. It has the published version and a checkpoint."""
    policy, folder = Policy.load(recipe, models), weights.parent
    follow = protocol.Follow(0, str(weights), dead.version)
    Trainer(recipe, policy, folder / "checkpoints").handle(follow)
    return policy


def gradient(policy: Policy, unit: StepInput, recipe: Recipe) -> PartialGradient:
    return compute_gradient(policy, collate(unit, recipe.learner.max_age), recipe)


def _shared_gradient(policy: Policy, step: StepInput, recipe: Recipe, path: Path) -> PartialGradient:
    """The first work unit is the leader's. The others pass through a member's file."""
    size = len(step.groups) // NUM_LOTS
    own, *others = (unit_of(step, step.group_ids[first : first + size]) for first in range(0, len(step.groups), size))
    total = GradientSum(policy, recipe)
    total.add_own(own, gradient(policy, own, recipe))
    for unit in others:
        partials.write(path, gradient(policy, unit, recipe), unit, recipe, weights_sample(policy, unit))
        total.add_file(unit, collate(unit, recipe.learner.max_age), path, math.inf)
    return total.take()
