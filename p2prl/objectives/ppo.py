"""Token-level ratios with PPO's clip: grpo, dr_grpo, dapo.

p and q are a token's log-probs under the trained policy and the behaviour policy.

Notation: r = exp(p - q) a token [B, T]; S = min(r A, clip(r, 1 - eps, 1 + eps) A); A' = (R - mean) / (sd + 1e-4) and
A = R - mean of the prompt group [B], the same on every token of a completion; B completions, T_i tokens of completion i.

The options `level` and `scale` are TRL's `importance_sampling_level` and `scale_rewards`.

Invariants: the gradient flows through r alone; a clipped token has none.
"""

import torch
from torch import Tensor

from p2prl.objectives.batch import RATIO_LIMIT, Batch, normalised_advantage, token_log_ratio, token_ratio
from p2prl.objectives.objective import (
    Loss,
    Metrics,
    completion_mean,
    objective,
    require_one_of,
    require_positive,
    token_mean,
    token_share,
    within_completion,
)


def surrogate(ratio: Tensor, advantage: Tensor, low: float, high: float) -> Tensor:
    """S, of ratio and advantage that broadcast: min(r A, clip(r, 1 - low, 1 + high) A)."""
    return torch.minimum(ratio * advantage, torch.clamp(ratio, 1 - low, 1 + high) * advantage)


def clipped(ratio: Tensor, advantage: Tensor, low: float, high: float) -> Tensor:
    """bool: the ratio has left its band on the advantage's side, so it has no gradient left."""
    return ((advantage > 0) & (ratio > 1 + high)) | ((advantage < 0) & (ratio < 1 - low))


def clip_metrics(batch: Batch, clipped: Tensor, advantage: Tensor) -> Metrics:
    """Shares of clipped tokens (bool [B, T]; advantage [B, 1]). Fresh (on-policy) tokens are counted apart."""
    return {
        "token_clip_fraction": token_share(batch, clipped),
        "token_clip_fraction_positive": token_share(batch, clipped & (advantage > 0)),
        "token_clip_fraction_negative": token_share(batch, clipped & (advantage < 0)),
        "token_clip_fraction_fresh": token_share(batch, clipped & (batch.age == 0)),
    }


def ratio_at(level: str, batch: Batch, logp: Tensor) -> Tensor:
    """Return r [B, T]. At the sequence level, each token has the geometric mean of its completion's ratios."""
    require_one_of(("token", "sequence"), level=level)
    if level == "token":
        return token_ratio(batch, logp)
    mean = within_completion(batch, token_log_ratio(batch, logp))
    return mean.clamp(-RATIO_LIMIT, RATIO_LIMIT).exp()[:, None].expand_as(logp)


def advantage_by(scale: str, batch: Batch) -> Tensor:
    """Return A' [B] for "group", and A for "raw"."""
    require_one_of(("group", "raw"), scale=scale)
    return normalised_advantage(batch) if scale == "group" else batch.advantage


def _clipped_terms(
    batch: Batch, logp: Tensor, clip: float, clip_high: float | None, level: str, scale: str
) -> tuple[Tensor, Metrics]:
    """Return S [B, T], and the shares of clipped tokens."""
    require_positive(clip=clip, clip_high=clip_high)
    high = clip if clip_high is None else clip_high
    advantage = advantage_by(scale, batch)[:, None]
    ratio = ratio_at(level, batch, logp)
    return surrogate(ratio, advantage, clip, high), clip_metrics(
        batch, clipped(ratio, advantage, clip, high), advantage
    )


@objective(per="answer", ignores_equal_rewards=True)
def grpo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float = 0.2,
    clip_high: float | None = None,
    level: str = "token",
    scale: str = "group",
) -> Loss:
    """-(1/B) sum_i (1/T_i) sum_t S(A'), eps = clip. Source: DeepSeekMath, arXiv 2402.03300, without its KL term."""
    terms, metrics = _clipped_terms(batch, logp, clip, clip_high, level, scale)
    return -completion_mean(batch, within_completion(batch, terms)), metrics


@objective(per="answer", ignores_equal_rewards=True)
def dr_grpo(
    batch: Batch,
    logp: Tensor,
    *,
    max_length: float,
    clip: float = 0.2,
    clip_high: float | None = None,
    level: str = "token",
    scale: str = "raw",
) -> Loss:
    """-(1/(B max_length)) sum_i sum_t S(A), max_length in tokens: neither length nor spread of a group weighs.

    Source: Understanding R1-Zero-like training, arXiv 2503.20783.
    """
    require_positive(max_length=max_length)
    terms, metrics = _clipped_terms(batch, logp, clip, clip_high, level, scale)
    return -completion_mean(batch, torch.where(batch.mask, terms, 0.0 * terms).sum(1)) / max_length, metrics


@objective(per="token", ignores_equal_rewards=True)
def dapo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float = 0.2,
    clip_high: float | None = None,
    level: str = "token",
    scale: str = "group",
) -> Loss:
    """-(1/N) sum_i sum_t S(A') over all N tokens, band [1 - clip, 1 + clip_high] (None: clip).

    Source: DAPO, arXiv 2503.14476; its dynamic sampling and overlong shaping are left to the sampler.
    """
    terms, metrics = _clipped_terms(batch, logp, clip, clip_high, level, scale)
    return -token_mean(batch, terms), metrics
