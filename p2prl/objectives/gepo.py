"""GEPO's group expectation weights (arXiv 2508.17850), alone and with VCPO's baseline: gepo, gepo_vcpo.

In: a prepared batch, log-probs [B, T] under the policy, per-answer score norms where known. Out: loss, metrics.

Invariants: one expectation a prompt group, over all its answers, computed before any shuffle or split; always in log
space; adding a constant to every token's q and p of a group changes nothing; with the mean baseline gepo_vcpo has the
gradient of gepo; equal rewards and groups of one give no gradient, apart from that of a KL penalty.
"""

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch, token_log_ratio
from p2prl.objectives.objective import (
    Loss,
    Metrics,
    Options,
    answer_mean,
    answer_share,
    objective,
    require_one_of,
    require_positive,
    within_answer,
)
from p2prl.objectives.vcpo import min_variance_advantage

LOG_WEIGHT_LIMIT = 20.0


def log_weight(
    batch: Batch, logp: Tensor, near: float = 0.0, near_age: int | None = None, near_from: int = 0
) -> Tensor:
    """log w_i = clamp(lp_i - logE_g, +-20), [B], of a prepared batch; lp is the mean of the answer's log-probs.

    With `near`, an answer whose `drift` is below it has lq_i in place of logE_g: the ratio to its own sampler. With
    `near_age`, none of its tokens may be older than so many versions either. None is near before version `near_from`.
    """
    scale = batch.log_expectation
    if near and batch.step >= near_from:
        sampled = within_answer(batch, torch.where(batch.mask, batch.behavior_logp, 0.0))
        is_near = drift(batch, logp.detach()) < near
        if near_age is not None:
            is_near &= (torch.where(batch.mask, batch.age, 0) <= near_age).all(1)
        scale = torch.where(is_near, sampled, scale)
    return torch.clamp(within_answer(batch, logp) - scale, -LOG_WEIGHT_LIMIT, LOG_WEIGHT_LIMIT)


def drift(batch: Batch, logp: Tensor) -> Tensor:
    """k_i = (1/T_i) sum_t (e^(q - p) - (q - p) - 1), [B]: how far the policy is from the answer's sampler; never below 0.

    Log-ratios within +-20. Source: the KL penalty of the code of HeteroRL's authors.
    """
    moved = -token_log_ratio(batch, logp).clamp(-LOG_WEIGHT_LIMIT, LOG_WEIGHT_LIMIT)
    return within_answer(batch, torch.expm1(moved) - moved)


def band(batch: Batch, clip: float | None, age_band: bool) -> tuple[Tensor, Tensor]:
    """Lowest and highest weight [B] that keeps its gradient: 1 -+ clip, or with `age_band` A-3PO's (1 -+ clip)^d.

    d is the mean age of the answer's tokens, at least 1 version: what a policy may drift in d steps of 1 -+ clip each.
    """
    like = batch.length
    if clip is None:
        return torch.zeros_like(like), torch.full_like(like, torch.inf)
    ages = torch.where(batch.mask, batch.age.to(like.dtype), 0.0).sum(1) / like
    depth = ages.clamp(min=1.0) if age_band else torch.ones_like(like)
    return max(1 - clip, 0.0) ** depth, (1 + clip) ** depth


def is_clipped(batch: Batch, weight: Tensor, clip: float | None, age_band: bool = False) -> Tensor:
    """bool [B]: the weight has left its band on the side of R - group mean, so the answer has no gradient left."""
    low, high = band(batch, clip, age_band)
    return ((batch.advantage > 0) & (weight > high)) | ((batch.advantage < 0) & (weight < low))


def used_log_weights(batch: Batch, logp: Tensor, options: Options) -> Tensor:
    log_weights = log_weight(batch, logp, options["near"], options["near_age"], options["near_from"])
    clipped = is_clipped(batch, log_weights.exp(), options["clip"], options["age_band"])
    return torch.where(clipped, -torch.inf, log_weights)[batch.live]


def weight_metrics(batch: Batch, weight: Tensor, clipped: Tensor) -> Metrics:
    """Mean weight and shares of clipped answers. Fresh answers are counted apart, since GEPO clips some of them too."""
    fresh = (torch.where(batch.mask, batch.age, 0) == 0).all(1)
    return {
        "gepo_weight_mean": float(torch.where(batch.live, weight, 0.0).sum()) / max(batch.num_answers, 1.0),
        "clip_fraction": answer_share(batch, clipped),
        "clip_fraction_positive": answer_share(batch, clipped & (batch.advantage > 0)),
        "clip_fraction_negative": answer_share(batch, clipped & (batch.advantage < 0)),
        "clip_fraction_fresh": answer_share(batch, clipped & fresh),
    }


@objective(per="answer", log_weights=used_log_weights)
def gepo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float | None = 0.2,
    age_band: bool = False,
    near: float = 0.0,
    near_age: int | None = None,
    near_from: int = 0,
    kl: float = 0.0,
) -> Loss:
    """(1/B) sum_i (kl k_i - min(w_i A_i, clip(w_i, 1 - eps, 1 + eps) A_i)), A = R - group mean, eps = clip.

    log E_g = LSE_i(2 lq_i) - LSE_i(lq_i) over the group; w_i = exp(lp_i - log E_g), gradient through lp_i alone:
    d w_i / d p_it = w_i / T_i. logp [B, T]; A, w [B]. `clip=None`: unclipped; `age_band`: see `band`. Source:
    HeteroRL, arXiv 2508.17850, with one expectation a prompt group (its code mixes prompts of a shuffled micro-batch).

    `near` is the authors' gepo+: w_i = exp(lp_i - lq_i) where k_i < near, so that a fresh answer weighs 1 and is never
    clipped. They use 0.002; 0.02 leaves room for an engine in bf16. `near_age` and `near_from` are ours: answers that are
    older than so many versions keep GEPO's weight, as do all in so many first steps, where none can be old yet.
    `kl`: their penalty, 0.005; k_i: see `drift`.
    """
    require_positive(
        clip=clip, near=near or None, near_age=near_age or None, near_from=near_from or None, kl=kl or None
    )
    weight = torch.exp(log_weight(batch, logp, near, near_age, near_from))
    low, high = band(batch, clip, age_band)
    bounded = torch.minimum(torch.maximum(weight, low), high)
    loss = -answer_mean(batch, torch.minimum(weight * batch.advantage, bounded * batch.advantage))
    if kl:
        loss = loss + kl * answer_mean(batch, drift(batch, logp))
    held = weight.detach()
    return loss, weight_metrics(batch, held, is_clipped(batch, held, clip, age_band))


@objective(
    per="answer",
    score_norms=lambda options: options["baseline"] == "min_variance",
    log_weights=used_log_weights,
)
def gepo_vcpo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float | None = 0.2,
    baseline: str = "min_variance",
    leave_one_out: bool = False,
    age_band: bool = False,
    baseline_over: str = "live",
    near: float = 0.0,
    near_age: int | None = None,
    near_from: int = 0,
    kl: float = 0.0,
) -> Loss:
    """(1/B) sum_i (kl k_i - live_i w_i (R_i - b_g)), gradient through w_i and k_i (see `gepo`); the swarm's default.

    live_i: not clipped on the side of R_i - mean_g R; b_g by `baseline`: the plain `mean`, or `min_variance` with
    omega_i = live_i w_i (see `vcpo`), which is the plain mean where score norms are not known. logp [B, T]; the
    rest [B]. `age_band`: A-3PO's band of the answer's age instead of 1 -+ clip. `near` and `kl`: see `gepo`.

    Of stale data the clip takes mostly the wrong answers; what lives in the group then has one reward, b_g equals it, and
    the gradient is 0. `baseline_over="all"` sets omega_i = w_i: the baseline of the whole group, which keeps it.
    """
    require_positive(
        clip=clip, near=near or None, near_age=near_age or None, near_from=near_from or None, kl=kl or None
    )
    require_one_of(("mean", "min_variance"), baseline=baseline)
    require_one_of(("live", "all"), baseline_over=baseline_over)
    weight = torch.exp(log_weight(batch, logp, near, near_age, near_from))
    held = weight.detach()
    clipped = is_clipped(batch, held, clip, age_band)
    advantage = batch.advantage
    min_variance = baseline == "min_variance" and batch.score_norm is not None
    if min_variance:
        omega = held if baseline_over == "all" else torch.where(clipped, 0.0, held)
        advantage = min_variance_advantage(batch, omega, leave_one_out=leave_one_out)
    loss = -answer_mean(batch, torch.where(clipped, 0.0 * weight, weight * advantage))
    if kl:
        loss = loss + kl * answer_mean(batch, drift(batch, logp))
    share = answer_share(batch, torch.full_like(batch.live, min_variance))
    return loss, weight_metrics(batch, held, clipped) | {"baseline_min_variance": share}
