"""The KL divergence between the behaviour policy q and the policy in training p, on the sampled tokens."""

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch, token_log_ratio


@torch.no_grad()
def sampler_kl(batch: Batch, logp: Tensor) -> Tensor:
    """float64 [B, T]: how far the policy has moved from the sampler, in nats a token.

    k3 = exp(p - q) - (p - q) - 1 has mean KL(q || p) over tokens sampled from q, is never negative and varies little. The
    other direction, exp(q - p) on the same tokens, has mean chi^2 - KL and explodes.
    """
    # A single token that moved further than e^20 would dominate the mean.
    difference = token_log_ratio(batch, logp).double().clamp(-20.0, 20.0)
    return torch.where(batch.mask, torch.expm1(difference) - difference, 0.0)
