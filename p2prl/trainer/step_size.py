"""The size of an optimiser step: `step_size` computes its learning rate, and reports each factor. Pure functions.

Adam normalises by recent gradients, which has two drawbacks. Steps don't shrink as the task gets solved, which
`unsolved_share` corrects. An unusually large gradient makes an unusually large step, which `gradient_factor` prevents.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

from p2prl.objectives.ess import lr_multiplier
from p2prl.recipe import Recipe


class BatchFacts(NamedTuple):
    """What the step size needs to know about a batch."""

    unsolved: float  # the share of its prompts
    rho: float  # its effective sample size ratio
    on_policy_ess: float  # the same for on-policy completions


class StepSize(NamedTuple):
    """The recipe's rate or the automatic one, and the factors on it."""

    base: float
    staleness: float
    unsolved: float
    schedule: float  # warm-up and decay
    recoveries: float

    @property
    def rate(self) -> float:
        return math.prod(self)


def step_size(
    recipe: Recipe, base: float, facts: BatchFacts, step: int, optimiser_warmup: float = 1.0, rate_share: float = 1.0
) -> StepSize:
    """Return the size of the step after version `step`."""
    objective = recipe.objective
    learner = recipe.learner
    staleness = lr_multiplier(facts.rho, facts.on_policy_ess, objective.step_power)
    warmup = warmup_share(step - recipe.warmup_origin, learner.warmup_steps)
    return StepSize(
        base=base,
        staleness=1.0 if objective.step_size == "none" and staleness > 0 else staleness,
        unsolved=facts.unsolved if objective.step_unsolved else 1.0,
        schedule=optimiser_warmup * warmup * remaining_share(step, learner.versions),
        recoveries=rate_share,
    )


def unsolved_share(lowest: Sequence[float], solved_from: float) -> float:
    """Return the share of unsolved prompts, from each group's lowest reward."""
    return sum(reward < solved_from for reward in lowest) / len(lowest) if lowest else 1.0


def remaining_share(step: int, versions: int) -> float:
    """Return how much is left of a recipe's planned versions, never below 0; 1.0 without a plan."""
    return max(0.0, 1.0 - step / versions) if versions else 1.0


def warmup_share(step: int, warmup_steps: int) -> float:
    """Return the share of the learning rate for the step after version `step`."""
    return min(1.0, (step + 1) / warmup_steps) if warmup_steps else 1.0


def gradient_factor(norm: float, max_norm: float, usual_norm: float, times: float) -> float:
    """Return the factor that clips a gradient to `max_norm`, and to `times` the usual norm where both are above 0."""
    limit = min(max_norm, times * usual_norm or max_norm)
    return min(1.0, limit / (norm + 1e-6))
