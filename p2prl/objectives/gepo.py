"""GEPO's group expectation weights (arXiv 2508.17850), alone and with VCPO's baseline: gepo, gepo_vcpo.

`batch.live` masks the usable completions. A score norm is the norm of the gradient of a completion's log-prob.

Notation: p and q are a token's log-probs under the trained and the behaviour policy, and lp and lq their means over a
completion. Age is staleness in versions. A "near" completion is almost on-policy, and the "band" is the clipping range.

Invariants: one expectation a prompt group, over all its completions, computed before any shuffle or split; always in log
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
    completion_mean,
    completion_share,
    objective,
    require_one_of,
    require_positive,
    require_weight,
    within_completion,
)
from p2prl.objectives.vcpo import min_variance_advantage

LOG_WEIGHT_LIMIT = 20.0


def log_weight(batch: Batch, logp: Tensor, is_near: Tensor | None = None) -> Tensor:
    """log w_i = clamp(lp_i - logE_g, +-20), [B], of a prepared batch; lp is the mean of the completion's log-probs.

    A completion that `is_near` has lq_i in place of logE_g: the ratio to its own sampler.
    """
    scale = batch.log_expectation
    if is_near is not None:
        scale = torch.where(is_near, within_completion(batch, torch.where(batch.mask, batch.behavior_logp, 0.0)), scale)
    return torch.clamp(within_completion(batch, logp) - scale, -LOG_WEIGHT_LIMIT, LOG_WEIGHT_LIMIT)


def near_completions(batch: Batch, logp: Tensor, near: float, near_age: int | None, near_from: int) -> Tensor:
    """bool [B]: the completion's `drift` is below `near`, and none of its tokens is older than `near_age` versions.

    No completion is near before version `near_from`.
    """
    if not near or batch.step < near_from:
        return torch.zeros_like(batch.live)
    is_near = drift(batch, logp.detach()) < near
    return is_near if near_age is None else is_near & (torch.where(batch.mask, batch.age, 0) <= near_age).all(1)


def drift(batch: Batch, logp: Tensor) -> Tensor:
    """k_i = (1/T_i) sum_t (e^(q - p) - (q - p) - 1), [B]: how far the policy is from the completion's sampler; never below 0.

    Log-ratios within +-20. Source: the KL penalty of the code of HeteroRL's authors.
    """
    reverse_log_ratio = -token_log_ratio(batch, logp).clamp(-LOG_WEIGHT_LIMIT, LOG_WEIGHT_LIMIT)
    return within_completion(batch, torch.expm1(reverse_log_ratio) - reverse_log_ratio)


def band(batch: Batch, clip: float | None, age_band: bool) -> tuple[Tensor, Tensor]:
    """Lowest and highest weight [B] that keeps its gradient: 1 -+ clip, or with `age_band` A-3PO's (1 -+ clip)^d.

    d is the mean age of the completion's tokens, at least 1 version: what a policy may drift in d steps of 1 -+ clip each.
    """
    like = batch.length
    if clip is None:
        return torch.zeros_like(like), torch.full_like(like, torch.inf)
    ages = torch.where(batch.mask, batch.age.to(like.dtype), 0.0).sum(1) / like
    depth = ages.clamp(min=1.0) if age_band else torch.ones_like(like)
    return max(1 - clip, 0.0) ** depth, (1 + clip) ** depth


def leaves_band(batch: Batch, weight: Tensor, low: Tensor | float, high: Tensor | float) -> Tensor:
    """bool [B]: the weight has left its band on the side of the advantage, so the completion has no gradient left."""
    return ((batch.advantage > 0) & (weight > high)) | ((batch.advantage < 0) & (weight < low))


def weigh(
    batch: Batch, logp: Tensor, clip: float | None, clip_high: float | None, age_band: bool, near: float,
    near_age: int | None, near_from: int, **_: object,
) -> tuple[Tensor, Tensor, Tensor]:  # fmt: skip
    """Return each completion's log weight, and the lowest and highest weight that keep its gradient; all [B]."""
    require_positive(
        clip=clip, clip_high=clip_high, near=near or None, near_age=near_age or None, near_from=near_from or None
    )
    is_near = near_completions(batch, logp, near, near_age, near_from)
    low, high = band(batch, clip, age_band)
    if clip is not None and clip_high is not None:
        high = torch.where(is_near, high, band(batch, clip_high, age_band)[1])
    return log_weight(batch, logp, is_near), low, high


def used_log_weights(batch: Batch, logp: Tensor, options: Options) -> Tensor:
    """Return the log weights for the effective sample size: -inf for clipped completions."""
    log_weights, low, high = weigh(batch, logp, **options)
    return torch.where(leaves_band(batch, log_weights.exp(), low, high), -torch.inf, log_weights)[batch.live]


def weight_metrics(batch: Batch, weight: Tensor, clipped: Tensor) -> Metrics:
    """Mean weight and shares of clipped completions. Fresh ones are counted apart, since GEPO clips some of them too."""
    fresh = (torch.where(batch.mask, batch.age, 0) == 0).all(1)
    return {
        "gepo_weight_mean": float(torch.where(batch.live, weight, 0.0).sum()) / max(batch.num_answers, 1.0),
        "clip_fraction": completion_share(batch, clipped),
        "clip_fraction_positive": completion_share(batch, clipped & (batch.advantage > 0)),
        "clip_fraction_negative": completion_share(batch, clipped & (batch.advantage < 0)),
        "clip_fraction_fresh": completion_share(batch, clipped & fresh),
    }


@objective(per="answer", log_weights=used_log_weights, ignores_equal_rewards=lambda options: not options["kl"])
def gepo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float | None = 0.2,
    clip_high: float | None = None,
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

    `near` is the authors' gepo+: w_i = exp(lp_i - lq_i) where k_i < near, so that a fresh completion weighs 1 and is never
    clipped. They use 0.002; 0.02 leaves room for an engine in bf16. `near_age` and `near_from` are ours: completions that are
    older than so many versions keep GEPO's weight, as do all in so many first steps, where none can be old yet.
    `kl`: their penalty, 0.005; k_i: see `drift`.

    `clip_high` is ours too: with a clip, completions that are not near have the upper bound 1 + clip_high. In a group that
    was mostly wrong, E_g is low, and 1 + clip would end the right completion's gradient long before that completion is
    likely.
    """
    require_weight("kl", kl or 0)
    log_weights, low, high = weigh(batch, logp, clip, clip_high, age_band, near, near_age, near_from)
    weight = log_weights.exp()
    bounded = torch.minimum(torch.maximum(weight, low), high)
    loss = -completion_mean(batch, torch.minimum(weight * batch.advantage, bounded * batch.advantage))
    if kl:
        loss = loss + kl * completion_mean(batch, drift(batch, logp))
    detached_weight = weight.detach()
    return loss, weight_metrics(batch, detached_weight, leaves_band(batch, detached_weight, low, high))


@objective(
    per="answer",
    score_norms=lambda options: options["baseline"] == "min_variance",
    log_weights=used_log_weights,
    ignores_equal_rewards=lambda options: not options["kl"],
)
def gepo_vcpo(
    batch: Batch,
    logp: Tensor,
    *,
    clip: float | None = 0.2,
    clip_high: float | None = None,
    baseline: str = "min_variance",
    leave_one_out: bool = False,
    age_band: bool = False,
    baseline_over: str = "live",
    near: float = 0.0,
    near_age: int | None = None,
    near_from: int = 0,
    kl: float = 0.0,
    min_spread: float | None = None,
) -> Loss:
    """(1/B) sum_i (kl k_i - live_i w_i (R_i - b_g)), gradient through w_i and k_i (see `gepo`); the tiny model's default.

    live_i: not clipped on the side of R_i - mean_g R; b_g by `baseline`: the plain `mean`, or `min_variance` with
    omega_i = live_i w_i (see `vcpo`), which is the plain mean where score norms are not known. logp [B, T]; the
    rest [B]. `age_band`: A-3PO's band of the completion's age instead of 1 -+ clip. `clip_high`, `near` and `kl`: see `gepo`.

    On stale data the clip removes mostly wrong completions. The unclipped rest of a group then has one reward, b_g equals
    it, and the gradient is 0. `baseline_over="all"` prevents that with omega_i = w_i, the baseline of the whole group.

    With `min_spread`, R_i - b_g is divided by the standard deviation of the group's rewards, as in GRPO, but by no less than
    `min_spread`. At 0.35, the spread of one wrong completion in 8, small differences are not blown up to a whole advantage.
    """
    require_weight("kl", kl or 0)
    require_positive(min_spread=min_spread)
    require_one_of(("mean", "min_variance"), baseline=baseline)
    require_one_of(("live", "all"), baseline_over=baseline_over)
    log_weights, low, high = weigh(batch, logp, clip, clip_high, age_band, near, near_age, near_from)
    weight = log_weights.exp()
    detached_weight = weight.detach()
    clipped = leaves_band(batch, detached_weight, low, high)
    advantage = batch.advantage
    min_variance = baseline == "min_variance" and batch.score_norm is not None
    if min_variance:
        omega = detached_weight if baseline_over == "all" else torch.where(clipped, 0.0, detached_weight)
        advantage = min_variance_advantage(batch, omega, leave_one_out=leave_one_out)
    if min_spread is not None:
        advantage = advantage / batch.group_spread.clamp(min=min_spread)
    loss = -completion_mean(batch, torch.where(clipped, 0.0 * weight, weight * advantage))
    if kl:
        loss = loss + kl * completion_mean(batch, drift(batch, logp))
    share = completion_share(batch, torch.full_like(batch.live, min_variance))
    return loss, weight_metrics(batch, detached_weight, clipped) | {"baseline_min_variance": share}
