"""Factors on the size of an optimiser step. Pure functions.

Adam normalises by recent gradients, which has two drawbacks. Steps don't shrink as the task gets solved, which
`unsolved_share` corrects. An unusually large gradient makes an unusually large step, which `gradient_factor` prevents.
`objectives.ess.lr_multiplier` has the factor for stale completions.
"""

import math
from collections.abc import Sequence

from p2prl.recipe import Recipe
from p2prl.recipe.presets import USUAL_RATES

FULL_BATCH_ENTROPY = 512.0  # nats, for a `Recipe.batch_scale` of 1; docs/learning-rates.md has the runs


def unsolved_share(lowest: Sequence[tuple[float, float]], solved_from: float) -> float:
    """Return the share of unsolved prompts, from each group's lowest reward and its prompt's sampling probability.

    Groups are weighted by inverse probability, so the share stays the same when solved prompts are sampled less.
    """
    total = sum(1 / chance for _, chance in lowest)
    return 1.0 - sum(1 / chance for reward, chance in lowest if reward >= solved_from) / total if total else 1.0


def remaining_share(step: int, versions: int) -> float:
    """Return how much is left of a recipe's planned versions, never below 0; 1.0 without a plan."""
    return max(0.0, 1.0 - step / versions) if versions else 1.0


def warmup_share(step: int, warmup_steps: int) -> float:
    """Return the share of the learning rate for the step after version `step`."""
    return min(1.0, (step + 1) / warmup_steps) if warmup_steps else 1.0


def batch_factor(num_groups: int, entropy: float, recipe: Recipe) -> float:
    """Return the share of the learning rate for a small batch. Adam's rate scales with the square root of a batch's size.

    A batch is small if it is short of groups, or if its `entropy`, summed over all tokens, is low. Its gradient then rests
    on a few uncertain tokens, and full steps undo what the model knows. Low entropy alone never takes the rate
    below the usual one of large models.
    """
    learner = recipe.learner
    lowest = (USUAL_RATES[learner.training] / learner.learning_rate) ** 2
    entropy_share = entropy / (FULL_BATCH_ENTROPY * recipe.batch_scale)
    return math.sqrt(min(1.0, num_groups / learner.groups_per_step, max(lowest, entropy_share)))


def gradient_factor(norm: float, max_norm: float, usual_norm: float, times: float) -> float:
    """Return the factor that clips a gradient to `max_norm`, and to `times` the usual norm where both are above 0."""
    limit = min(max_norm, times * usual_norm or max_norm)
    return min(1.0, limit / (norm + 1e-6))
