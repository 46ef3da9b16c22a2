"""Factors on the length of an optimiser step. Pure functions.

In: counts and norms of the merged step. Out: factors of the learning rate, and of the gradient.

Adam divides by its memory of gradients, so steps stay as long as ever when gradients shrink near the goal, and a batch
with an unusually large gradient makes an unusually long step. `unsolved_share` ends the one, `gradient_factor` the other.
Steps that are too long overshoot, so that the next gradient points back against the momentum. While gradients agree with the
momentum instead, short steps only lose time: `solved_factor`.
`objectives.ess.lr_multiplier` has the factor for stale answers.
"""

import math
from collections.abc import Sequence

MAX_AGREEMENT = 2.0
MAX_BOOST = 3.0  # the factor on the rate at the highest agreement
PULL = 0.02  # towards 1: young answers hold an agreement of 0 with a cosine of -0.02, and one of 2 with 0.06
OLD_COSINE, OLD_AGE = (
    0.06,
    32,
)  # answers this old need so much more: their gradients agree even where long steps do harm


def unsolved_share(lowest: Sequence[tuple[float, float]], solved_from: float) -> float:
    """Return the share of prompts that are not solved, from each group's lowest reward and its prompt's chance.

    A group weighs 1 / chance, so the share stays the same when solved prompts are drawn less.
    """
    total = sum(1 / chance for _, chance in lowest)
    return 1.0 - sum(1 / chance for reward, chance in lowest if reward >= solved_from) / total if total else 1.0


def next_agreement(agreement: float, gain: float, age: float, products: Sequence[float]) -> float:
    """Return the agreement, from 0 to 2, after a gradient from answers of this mean age.

    `products`: the gradient times the momentum, and the square of each.
    """
    product, squares = products[0], products[1] * products[2]
    if not 0 < squares < math.inf:  # a step without a gradient says nothing about its length
        return agreement
    needed = PULL * (agreement**2 - 1) + OLD_COSINE * ((age / OLD_AGE) ** 2 if 0 <= age < OLD_AGE else 1.0)
    return min(MAX_AGREEMENT, max(0.0, agreement + gain * (product / math.sqrt(squares) - needed)))


def solved_factor(unsolved: float, agreement: float) -> float:
    """Return the factor on the rate: the share of unsolved groups at an agreement of 0, 1 at 1, and `MAX_BOOST` at 2."""
    if unsolved <= 0:
        return 0.0
    return unsolved ** (1 - agreement) if agreement < 1 else MAX_BOOST ** (agreement - 1)


def remaining_share(step: int, versions: int) -> float:
    """Return how much is left of a recipe's planned versions, never below 0; 1.0 without a plan."""
    return max(0.0, 1.0 - step / versions) if versions else 1.0


def gradient_factor(norm: float, max_norm: float, usual_norm: float, times: float) -> float:
    """Return the factor that clips a gradient to `max_norm`, and to `times` the usual norm where both are above 0."""
    limit = min(max_norm, times * usual_norm or max_norm)
    return min(1.0, limit / (norm + 1e-6))


def thinned_factor(share: float) -> float:
    """Return the factor on the rate of a step whose parts have this share of a gradient: 1 for all of it, 2 from 1 % down.

    Adam moves only the values that got a gradient, so a thinned step is shorter. docs/several-learners.md has the runs.
    """
    return min(2.0, 1.0 - math.log10(share) / 2)
