"""Compare the part of another learner with the same part computed here.

In: two parts of one lot, both with the entries that are sent. Out: what is wrong with the first; "" when nothing is.

Machines and precisions round differently, so the parts of honest learners are alike, not equal.
"""

import math

import torch

from p2prl.learner.gradient_parts import Part, by_group

MIN_COSINE = 0.9
MAX_NORMS = 1.15  # times as long, or as short
MAX_LOG_RATIO = 0.3  # mean difference of an answer's log ratio
TOKEN_LOG_RATIO = 0.05  # the same for long answers, times the root of their tokens
WIDE_LOG_RATIO = 0.002  # instead of both, in float32: one step moves the ratios more, so an old parent shows
WORST = 6  # times the mean, for one answer: a single false ratio can bring down the effective sample size
MAX_RHO = 0.1


def difference(theirs: Part, mine: Part, is_wide: bool = False) -> str:
    """`is_wide`: all learners compute in float32, from the same bits."""
    num_groups = 1 + max((group for group, _ in mine.log_ratios), default=-1)
    pairs = zip(by_group(theirs, num_groups), by_group(mine, num_groups), strict=True)  # in order, whatever the passes
    gaps = [abs(one - other) for pair in pairs for one, other in zip(*map(sorted, pair), strict=True)]
    root = math.sqrt(mine.num_tokens / max(1, mine.num_answers))
    limit = WIDE_LOG_RATIO * root if is_wide else max(MAX_LOG_RATIO, TOKEN_LOG_RATIO * root)
    if sum(gaps) > limit * len(gaps) or max(gaps, default=0.0) > WORST * limit:
        return "its log ratios are not those of the version"
    if abs(theirs.ess_weights.rho - mine.ess_weights.rho) > MAX_RHO:
        return "its effective sample size is another one"
    one, other, product = (
        sum(torch.sum(left.double() * right).item() for left, right in zip(first, second, strict=True))
        for first, second in (
            (theirs.gradient, theirs.gradient),
            (mine.gradient, mine.gradient),
            (theirs.gradient, mine.gradient),
        )
    )
    if one == other == 0:
        return ""
    if not 1 / MAX_NORMS**2 < one / max(other, 1e-300) < MAX_NORMS**2 or product < MIN_COSINE * math.sqrt(one * other):
        return "its gradient is another one"
    return ""
