"""Penalties that a recipe can add to any objective: the distance from the base model, and entropy below a floor.

Notation: p and b are a token's log-probs under the policy and the base model, r its importance ratio, H the entropy.

Invariants: a term depends on its own token alone, so that micro-batches of a batch add up. On on-policy completions its
expected gradient is that of the exact penalty over the whole vocabulary. Stale tokens weigh their importance ratio, at most
MAX_RATIO.
"""

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch, token_ratio

MAX_RATIO = 2.0


def base_kl(batch: Batch, logp: Tensor) -> Tensor:
    """r (p - b)^2 / 2, for KL(policy || base): the estimator k2, whose gradient is unbiased and has no exponential."""
    assert batch.base_logp is not None
    return _weight(batch, logp) * (logp - batch.base_logp).square() / 2


def entropy_gap(batch: Batch, logp: Tensor, floor: float) -> Tensor:
    """r max(0, floor - H), with the gradient (p + H) dp for -dH, so that no logits are kept for the backward pass."""
    assert batch.entropy is not None
    detached_logp = logp.detach()
    gap = floor - batch.entropy + (detached_logp + batch.entropy) * (logp - detached_logp)
    return _weight(batch, logp) * (batch.entropy < floor) * gap


def _weight(batch: Batch, logp: Tensor) -> Tensor:
    return torch.where(batch.mask, token_ratio(batch, logp.detach()).clamp(max=MAX_RATIO), 0.0)
