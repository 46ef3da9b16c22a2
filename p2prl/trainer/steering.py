"""The brake on the learning rate: it falls while steps exceed the recipe's KL divergence, and recovers afterwards. Pure.

The rate never rises above the recipe's, since no one divergence suits all tasks (docs/learning.md). Each version
states its rate, so the next leader goes on from there. `divergence.py` makes the measurements.
"""

import math
from typing import NamedTuple

from p2prl.recipe import Recipe

WINDOW = 4  # One measurement spans this many steps.
POWER = 0.25  # This applies half of the correction that a measurement suggests, since measurements are noisy.
MAX_FALL = 4.0
MAX_RISE = 1.5
MIN_SHARE = 0.01  # The brake keeps at least this share of the recipe's rate.
MIN_FULL_STEPS = 1.0  # If a window's rates add up to fewer full steps, a small divergence is mostly rounding.
SAMPLE_EVERY = 64  # steps. Without a brake, the divergence is only plotted, so it is seldom measured.


class Movement(NamedTuple):
    """The KL divergence per token that some steps caused, and the sum of their applied rates."""

    divergence: float
    summed_rate: float


class RateChoice(NamedTuple):
    rate: float
    metrics: dict[str, float]


def is_measured(recipe: Recipe, step: int) -> bool:
    """Whether the step from this version belongs to a measurement. Two windows leave room for one to begin and end."""
    is_sampled = bool(recipe.learner.max_step_kl) and step % SAMPLE_EVERY < 2 * WINDOW
    return recipe.learner.has_brake or is_sampled


def allowed_rate(recipe: Recipe, stated: float) -> float:
    """Return the rate before all factors, given the one that a version states. Any peer may have made that version."""
    highest = recipe.learner.learning_rate
    if not recipe.learner.has_brake:
        return highest
    rate = stated if stated > 0 else recipe.parent.learning_rate or highest
    return min(max(rate, MIN_SHARE * highest), highest)


def choose_rate(recipe: Recipe, stated: float, movement: Movement | None) -> RateChoice:
    """Return the next step's rate.

    The divergence is scaled to one step at the full rate, so the brake undoes none of the factors in `step_size.py`.
    """
    rate = allowed_rate(recipe, stated)
    if movement is None or not movement.summed_rate:
        return RateChoice(rate, {})
    # A larger batch raises the recipe's rate and limit, but that must not make more steps count as too short to measure.
    # Short steps are still measured if their divergence exceeds the limit before it is scaled up to the full rate.
    exceeds_limit = movement.divergence > WINDOW**2 * recipe.learner.max_step_kl / recipe.batch_scale
    if movement.summed_rate < MIN_FULL_STEPS * rate / math.sqrt(recipe.batch_scale) and not exceeds_limit:
        return RateChoice(rate, {})
    step_kl = movement.divergence * (rate / movement.summed_rate) ** 2
    factor = (recipe.learner.max_step_kl / step_kl) ** POWER if step_kl else MAX_RISE
    return RateChoice(allowed_rate(recipe, rate * min(max(factor, 1 / MAX_FALL), MAX_RISE)), {"step_kl": step_kl})
