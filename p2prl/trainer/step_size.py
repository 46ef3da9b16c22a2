"""Factors on the length of an optimiser step. Pure functions.

Adam divides by its memory of gradients, so steps stay as long as ever when gradients shrink near the goal, and a batch
with an unusually large gradient makes an unusually long step. `unsolved_share` ends the one, `gradient_factor` the other.
`objectives.ess.lr_multiplier` has the factor for stale completions.
"""

import math
from collections.abc import Sequence


def unsolved_share(lowest: Sequence[tuple[float, float]], solved_from: float) -> float:
    """Return the share of prompts that are not solved, from each group's lowest reward and its prompt's chance.

    A group weighs 1 / chance, so the share stays the same when solved prompts are sampled less.
    """
    total = sum(1 / chance for _, chance in lowest)
    return 1.0 - sum(1 / chance for reward, chance in lowest if reward >= solved_from) / total if total else 1.0


def remaining_share(step: int, versions: int) -> float:
    """Return how much is left of a recipe's planned versions, never below 0; 1.0 without a plan."""
    return max(0.0, 1.0 - step / versions) if versions else 1.0


def gradient_factor(norm: float, max_norm: float, usual_norm: float, times: float) -> float:
    """Return the factor that clips a gradient to `max_norm`, and to `times` the usual norm where both are above 0."""
    limit = min(max_norm, times * usual_norm or max_norm)
    return min(1.0, limit / (norm + 1e-6))


def sparsity_factor(share: float) -> float:
    """Return the factor on the learning rate when this share of each gradient is sent: 1 for all of it, 2 from 1 % down.

    Adam moves only the values that got a gradient, so a sparsified step is shorter. docs/benchmarks.md has the runs.
    """
    return min(2.0, 1.0 - math.log10(share) / 2)
