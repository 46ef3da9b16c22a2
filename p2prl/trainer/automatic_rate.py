"""The automatic learning rate, which keeps the cost of the gradient's noise at a fixed share of the batch's signal. Pure.

Adam moves every weight by about the rate, however noisy its gradient is. That random walk costs reward in proportion to the
rate times the gradient's L1 norm. The ratio of signal and norm depends neither on the scale of the loss nor on that of the
rewards, and the norm grows with the model, the adapter and the length of completions. docs/learning.md has the formulas.

The rule's whole state is its rate. Each version states it, so that a new leader or a successor goes on from there.
"""

from typing import NamedTuple

from p2prl.recipe.sections import LearnerSection

NOISE_SHARE = 1.6  # benchmarks/learning/step-size.md says how this was chosen.
# As the labels that a model has found are solved, few groups stay mixed, while exploring still has to find the others. So the
# signal of a step that explores grows by this multiple of its mean reward. Rare rewards, which need a low rate, gain little.
EXPLORING_GAIN = 2.0
FIRST_RATE = 2e-4  # A new adapter's first gradients are small, and suggest too much.
MIN_RATE = 1e-9
MEMORY_STEPS = 10
MAX_RISE = 1.15
MAX_FALL = 2.0
MAX_EXCESS = 4.0  # No step's rate exceeds what its own batch suggests by more than this factor.
SCHEDULE_FREE_FACTOR = 4.0  # Its averaging removes most of the noise.


class Evidence(NamedTuple):
    """What a batch says about the rate. Both sums belong to the same loss, whatever its scale."""

    signal: float  # the sum of |d loss / d log-prob| over the tokens, as it would be on-policy
    gradient_l1: float
    mean_length: float  # of a completion, in tokens


class AutomaticRate(NamedTuple):
    stated: float  # This is the state for the next step; 0.0 until a batch has had a signal.
    applied: float


def suggested_rate(evidence: Evidence, learner: LearnerSection) -> float:
    """Return 0.0 for a batch that says nothing, as when all of its groups have equal rewards."""
    noise = evidence.gradient_l1 * evidence.mean_length
    if not (0 < noise < float("inf") and 0 < evidence.signal < float("inf")):
        return 0.0
    factor = SCHEDULE_FREE_FACTOR if learner.optimiser == "schedule_free" else 1.0
    return max(MIN_RATE, factor * NOISE_SHARE * evidence.signal / noise)


def next_rate(learner: LearnerSection, stated: float, evidence: Evidence, num_steps: int) -> AutomaticRate:
    """Move the parent's `stated` rate towards this batch's suggestion. Any peer may have made that version.

    `num_steps` counts the steps since the run's start or its warm start. The first ones get more weight.
    """
    ceiling = learner.highest_rate
    rate = min(max(stated, MIN_RATE), ceiling) if stated > 0 else 0.0
    if not (suggested := suggested_rate(evidence, learner)):
        return AutomaticRate(rate, rate or min(learner.cautious_rate, ceiling))
    if rate:
        factor = (suggested / rate) ** (1 / min(max(num_steps, 0) + 1, MEMORY_STEPS))
        rate *= min(max(factor, 1 / MAX_FALL), MAX_RISE)
    rate = min(rate or min(max(suggested, learner.cautious_rate), FIRST_RATE), ceiling)
    return AutomaticRate(rate, min(rate, MAX_EXCESS * suggested))
