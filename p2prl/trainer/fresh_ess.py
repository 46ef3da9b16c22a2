"""Estimate `on_policy_ess`: the effective sample size ratio that a batch would have if it were fully on-policy (fresh).

Engines round weights differently, so even fresh completions have a ratio below 1 that depends on their precision. Each
precision is measured separately and weighted by its share of the batch. Otherwise a few int8 workers would reduce the step
size for everybody.
"""

from collections import defaultdict
from collections.abc import Iterable, Sequence

import msgspec
import torch

from p2prl.engines import precision_of
from p2prl.groups.rewards import gives_gradient
from p2prl.objectives.ess import EssState, usable_on_policy_ess
from p2prl.recipe import Recipe
from p2prl.records import FreshEss, Group
from p2prl.step_records import StepInput
from p2prl.trainer.collate import collate
from p2prl.trainer.logprobs import token_logprobs
from p2prl.trainer.metrics import PartialGradient, step_size_ess, with_ess
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.objective_options import equal_rewards_of, recipe_objective
from p2prl.trainer.server import is_in_vocabulary

# A precision is not measured again after this many completions, or token segments if the recipe measures those.
ENOUGH = 256
Aged = tuple[Group, tuple[int, ...]]  # This is a group with the staleness of each of its versions.


@torch.no_grad()
def measure_on_policy_ess(policy: Policy, step: StepInput, recipe: Recipe) -> tuple[float, dict[str, FreshEss]]:
    """Return the batch's rho if it were fresh, 0.0 without a usable completion, and the sums by precision."""
    known = dict(step.fresh_ess)
    expected = EssState()
    equal_rewards = equal_rewards_of(recipe)
    waiting = _by_precision((group, (0,)) for group in step.fresh if is_in_vocabulary(group, policy.vocab_size))
    for precision, sampled in _by_precision(zip(step.groups, step.ages, strict=True)).items():
        state = EssState(*known[precision]) if precision in known else EssState()  # pyright: ignore[reportArgumentType]
        fresh = [*((group, ages) for group, ages in sampled if not any(ages)), *waiting[precision]]
        if state.n < ENOUGH and fresh:
            state = state.merge(_measure(policy, fresh, step, recipe))
            known[precision] = msgspec.structs.astuple(state)
        sampled = [aged for aged in sampled if gives_gradient(aged[0], step, equal_rewards)]  # Only these get a pass.
        if sampled and not state.n:  # Without fresh groups of a precision, staleness can't be told from rounding.
            state = _measure(policy, sampled, step, recipe)
        if sampled:
            expected = expected.merge(state.scaled(sum(len(group.trajectories) for group, _ in sampled)))
    return usable_on_policy_ess(expected.rho) if expected.n else 0.0, known


def _by_precision(groups: Iterable[Aged]) -> dict[str, list[Aged]]:
    by_precision = defaultdict(list)
    for aged in groups:
        by_precision[precision_of(aged[0].engine)].append(aged)
    return by_precision


def _measure(policy: Policy, groups: Sequence[Aged], step: StepInput, recipe: Recipe) -> EssState:
    partial_grad = PartialGradient()  # Here it only accumulates the effective sample size.
    objective = recipe_objective(recipe)
    chosen = msgspec.structs.replace(
        step, groups=tuple(group for group, _ in groups), group_ids=(), ages=tuple(ages for _, ages in groups)
    )
    rows = collate(chosen, recipe.learner.max_age)
    for picked in policy.micro_batches(rows, recipe.learner.micro_batch_tokens):
        batch = rows.batch.split(picked)
        partial_grad = with_ess(partial_grad, batch, token_logprobs(policy, rows, batch, picked).logp, objective)
    return step_size_ess(partial_grad, recipe)
