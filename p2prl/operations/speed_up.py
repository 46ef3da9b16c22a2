"""Predict how much faster a machine trains with further machines like itself, over home connections. Pure."""

import math
from typing import NamedTuple

from msgspec.structs import replace

from p2prl.allocation import bottleneck, gradients
from p2prl.planning.machine import MachinePlan
from p2prl.recipe import Recipe
from p2prl.trust.store import NEW_GROUPS
from p2prl.versions.chain.pieces import piece_size

UP_MBIT = 20
DOWN_MBIT = 100
BYTES_PER_MBIT = 1e6 / 8
CALLS_S = 0.3  # three round trips, before a transfer or a work unit begins
HOP_SHARE = 0.6  # of a delta's upload, that each doubling of the members adds; fitted to simulated swarms
HOP_PIECES = 6  # the most that it adds, fitted likewise
CODING_S = 25e-9  # for each byte of a partial gradient, to encode it or to add it
CPU_LOAD_S = 12e-9  # for each parameter, in which one thread loads a version; distilgpt2 took 7 to 17 ns
GRADIENT_SHARES = (0.25, 0.05)  # of the groups, late in an easy task and early in a hard one


class SpeedUp(NamedTuple):
    """`factor` compares the groups with a gradient in a given time, if all have one, and `step_factor` the steps.

    The time to a reward gains the latter if larger batches save no steps, and at best the former.
    """

    num_workers: int
    factor: float
    version_s: float
    bottleneck: str  # generation or training
    num_learners: int = 1
    num_groups: int = 0  # in a step
    step_factor: float = 1.0
    joining_s: float = 0.0  # until friends have the model and help
    run_s: tuple[float, float] | None = None  # of a run with an end: alone, and with the workers
    unshared_factor: float = 1.0  # if the workers only generate
    # Each pair is a share of groups that have a gradient, and the factor there if the workers only generate.
    by_gradient_share: tuple[tuple[float, float], ...] = ()


def predict(recipe: Recipe, plan: MachinePlan, num_workers: int, up_mbit: float = UP_MBIT) -> SpeedUp:
    """The plan's machine must be able to generate and to learn."""
    unshared = _with_workers(recipe, plan, num_workers)
    shared = _with_members(recipe, plan, num_workers, up_mbit) if recipe.plans_sharing else None
    best = shared if shared and shared.factor > unshared.factor else unshared
    joining_s = plan.model_bytes / (DOWN_MBIT * BYTES_PER_MBIT) + bottleneck.joining_s(plan.alone_s)
    if recipe.learner.founder:
        joining_s += NEW_GROUPS * plan.alone_s  # In simulation, a crowd began to help after about so many steps.
    alone_s = (recipe.learner.last_version - recipe.progress(recipe.start.step, 0)) * plan.alone_s
    together_s = min(alone_s, joining_s) + max(0.0, alone_s - joining_s) / best.factor
    return best._replace(
        step_factor=plan.alone_s / best.version_s,
        joining_s=joining_s,
        unshared_factor=unshared.factor,
        by_gradient_share=tuple((share, _with_search(recipe, plan, num_workers, share)) for share in GRADIENT_SHARES),
        run_s=(alone_s, together_s) if alone_s > 0 else None,
    )


def broadcast_s(recipe: Recipe, delta_bytes: int, num_members: int, up_mbit: float = UP_MBIT) -> float:
    """Return the time in which a version reaches a member, when members pass it on to each other."""
    hop_bytes = min(HOP_SHARE * delta_bytes, HOP_PIECES * piece_size(delta_bytes, small=recipe.plans_sharing))
    return CALLS_S + (delta_bytes + hop_bytes * math.log2(num_members)) / (up_mbit * BYTES_PER_MBIT)


def upload_s(gradient_bytes: float, num_members: int, up_mbit: float = UP_MBIT) -> float:
    """Return the time in which the members' gradients reach the leader, when all send at once."""
    return CALLS_S + gradient_bytes / (min(up_mbit, DOWN_MBIT / num_members) * BYTES_PER_MBIT)


def _load_s(plan: MachinePlan) -> float:
    """Return the time in which an engine or a trainer loads a version. More machines do not divide it."""
    hardware = plan.hardware
    return CPU_LOAD_S * plan.num_parameters / hardware.threads if hardware.machine.device == "cpu" else 0.0


def _with_workers(recipe: Recipe, plan: MachinePlan, num_workers: int) -> SpeedUp:
    step_s = max(plan.learn_s, plan.publish_s)
    version_s = max(step_s, (plan.draw_s + plan.learn_s) / (num_workers + 1) + _load_s(plan))
    return SpeedUp(
        num_workers=num_workers,
        factor=plan.alone_s / version_s,
        version_s=version_s,
        bottleneck="generation" if version_s > step_s else "training",
        num_groups=recipe.learner.groups_per_step,
    )


def _with_search(recipe: Recipe, plan: MachinePlan, num_workers: int, share: float) -> float:
    """Return the factor where only this share of the groups has a gradient, and the others cost the learner nothing."""
    fixed_s = plan.turn_s + plan.optimiser_s

    def examining(num_batches: float) -> MachinePlan:
        gradients_s = (plan.learn_s - fixed_s) * share * num_batches
        return replace(plan, draw_s=plan.draw_s * num_batches, learn_s=fixed_s + gradients_s)

    surplus = min(1 / share, recipe.learner.max_surplus)
    return surplus * examining(1).alone_s / _with_workers(recipe, examining(surplus), num_workers).version_s


def _with_members(recipe: Recipe, plan: MachinePlan, num_workers: int, up_mbit: float) -> SpeedUp | None:
    """Ask the leader's own rules. Each group counts as one token."""
    learner = recipe.learner
    batch_size = learner.groups_per_step
    num_members = min(num_workers, learner.committee - 1)
    group_s = (plan.learn_s - plan.turn_s - plan.optimiser_s) / batch_size
    coding_s = CODING_S * plan.gradient_bytes
    member = gradients.Learner(
        token_s=group_s,
        ready_s=plan.publish_s + broadcast_s(recipe, plan.delta_bytes, num_members, up_mbit) + _load_s(plan),
        send_s=coding_s + upload_s(plan.gradient_bytes, num_members, up_mbit),
    )
    estimate = gradients.Estimate(
        leader="",
        learners={"": gradients.Learner(group_s)} | dict.fromkeys(map(str, range(num_members)), member),
        alone_token_s=plan.learn_s / batch_size,
        add_s=coding_s,
        finish_s=plan.turn_s + plan.optimiser_s,
        supply_s=(plan.draw_s + plan.learn_s) / (num_workers + 1),
    )
    num_groups = gradients.batch_size(1.0, estimate, batch_size, learner.max_batch)
    growth = num_groups / batch_size
    shared = gradients.plan({number.to_bytes(4): 1.0 for number in range(num_groups)}, estimate)
    if shared is None:
        return None
    step_s = shared.summed_s + estimate.finish_s
    underused_s = min(plan.round_s, plan.draw_s) * max(0.0, 1 - growth / (num_workers + 1))
    version_s = max(step_s, growth * estimate.supply_s + underused_s + estimate.finish_s + 2 * _load_s(plan))
    return SpeedUp(
        num_workers=num_workers,
        factor=growth * plan.alone_s / version_s,
        version_s=version_s,
        bottleneck="generation" if version_s > step_s else "training",
        num_learners=len(shared.learners),
        num_groups=num_groups,
    )
