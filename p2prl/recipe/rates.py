"""The learning rate that a new recipe gets, by the size of its model and of its batch. Pure.

docs/learning.md names the sources of these values.
"""

import itertools
import math
from collections.abc import Sequence

from p2prl.recipe import Recipe
from p2prl.recipe.presets import USUAL_RATES

Curve = Sequence[tuple[float, float]]  # A number of parameters and its value, for a `Recipe.batch_scale` of 1.

RATES: dict[str, Curve] = {
    "full": ((1e6, 2e-4), (40e6, 1e-4), (135e6, 3e-5), (600e6, 1e-6), (1.7e9, 5e-7)),
    "lora": ((80e6, 1e-3), (135e6, 6e-4), (600e6, 2.5e-5), (1.7e9, 1.25e-5)),
}
LONG_TOKENS = 128
FULL_BATCH_ENTROPY = 512.0  # nats, for a `Recipe.batch_scale` of 1; benchmarks/learning/README.md has the runs
SCHEDULE_FREE_FACTOR = 4
LOW_SHARE = 0.2  # of an adapter's usual rate. Rates for full training are a tenth of it or less.
HIGH_MULTIPLE = 8.0  # A given rate of this many times the usual one gets a warning.
SMALL = 135e6  # The parameters of the model on which most rates were measured.
LARGE = 400e6  # A larger model is trained on GPUs.


def learning_rate(recipe: Recipe, num_parameters: int) -> float:
    """Return the rate, which grows with the square root of the batch, as is usual for Adam."""
    curve = RATES[recipe.learner.training]
    highest = _interpolate(curve, min(SMALL, num_parameters))
    rate = min(highest, length_factor(recipe) * _interpolate(curve, num_parameters)) * math.sqrt(recipe.batch_scale)
    if recipe.learner.optimiser == "schedule_free":
        rate *= SCHEDULE_FREE_FACTOR
    return float(f"{rate:.2g}")


def why_this_rate(recipe: Recipe, num_parameters: int) -> str:
    """Say where the recipe's learning rate comes from. Any other than the usual one is the founder's choice."""
    if recipe.model.source.startswith("builtin:"):
        return "measured with this model"
    usual = learning_rate(recipe, num_parameters)
    if recipe.learner.learning_rate != usual:
        return f"this recipe's own choice; a new recipe with its batch would get {usual:g}"
    with_lora = " with LoRA" if recipe.learner.training == "lora" else ""
    return f"a rule of thumb for {num_parameters / 1e6:,.0f}M parameters{with_lora}; larger models want less"


def length_factor(recipe: Recipe) -> float:
    """Return by how much short completions may raise a large model's rate, which comes from runs with long ones.

    A completion's KL divergence grows with its length and with the square of the rate, so this keeps it the same.
    """
    if recipe.learner.training != "lora":
        return 1.0
    return math.sqrt(max(1.0, LONG_TOKENS / recipe.max_sampled_tokens))


def entropy_limit(entropy: float, recipe: Recipe) -> float:
    """Return the highest multiple of the recipe's rate that a batch with this summed entropy bears.

    With little entropy, the gradient rests on a few uncertain tokens, and full steps undo what the model knows. That alone
    never takes the rate below the cautious one of large models.
    """
    lowest = USUAL_RATES[recipe.learner.training] / recipe.learner.learning_rate
    return math.sqrt(max(lowest**2, entropy / (FULL_BATCH_ENTROPY * recipe.batch_scale)))


def low_rate_warning(recipe: Recipe, num_parameters: int) -> str:
    """Return a warning if an adapter's rate looks as if it was meant for full training, and otherwise ""."""
    learner = recipe.learner
    usual = learning_rate(recipe, num_parameters)
    if learner.training != "lora" or learner.learning_rate >= LOW_SHARE * usual:
        return ""
    return (
        f"This recipe trains a LoRA adapter, which will learn very slowly at a rate of {learner.learning_rate:g}. "
        f"If that rate was meant for full training, set learner.learning_rate={usual:g} instead."
    )


def high_rate_warning(recipe: Recipe, num_parameters: int) -> str:
    """Return a warning if the rate looks like one for supervised training, and otherwise ""."""
    rate = recipe.learner.learning_rate
    usual = learning_rate(recipe, num_parameters)
    if rate < HIGH_MULTIPLE * usual:
        return ""
    return (
        f"The learning rate of {rate:g} is {rate / usual:.0f} times the usual {usual:g} for this model, so the run may "
        "collapse. RL needs lower rates than supervised training. Leave the rate out to get one that adapts by itself."
    )


def length_warning(recipe: Recipe, num_parameters: int) -> str:
    """Return a warning if an automatic rate looks as if it was chosen for shorter completions, and otherwise ""."""
    learner = recipe.learner
    follows_length = learner.training == "lora" and num_parameters > SMALL
    usual = learning_rate(recipe, num_parameters)
    if not (follows_length and learner.max_step_kl) or learner.learning_rate < 2 * usual:
        return ""
    return (
        f"a learning rate of {learner.learning_rate:g} is high for completions of up to {recipe.max_sampled_tokens} tokens. "
        f"If you have edited their length or the batch, set learner.learning_rate={usual:g}"
    )


def _interpolate(curve: Curve, size: float) -> float:
    """Follow a power law between two points of the curve, and stay constant beyond its ends."""
    for (smaller, before), (larger, after) in itertools.pairwise(curve):
        if size <= larger:
            return before * (after / before) ** math.log(max(1.0, size / smaller), larger / smaller)
    return curve[-1][1]
