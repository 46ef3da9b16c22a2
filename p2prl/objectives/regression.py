"""`gepo_token` and `gepo_explore`: tempered GEPO weights, with a pull towards the sampler in place of a clip.

A clip ends a completion's gradient after a few steps, so a learner whose rollouts are stale stands still until newer ones
arrive. Here a completion is pushed up or down until its odds within its group have changed, since it was sampled, by as
much as its advantage justifies. The regression of log ratios on advantages follows OAPL (arXiv 2602.19362).

Invariants: the sampler's log-probs, which a worker reports, scale a token's on-policy gradient by 0 to 4, and never
reverse it. Equal rewards give no gradient, except where `gepo_explore` explores.
"""

import torch
from torch import Tensor

from p2prl.learning_signal import SHORT_TOKENS, is_short_failure
from p2prl.objectives.batch import Batch, require_whole_groups, sequence_log_ratio, token_ratio
from p2prl.objectives.groups import group_index, group_logsumexp, group_max, group_sum
from p2prl.objectives.objective import (
    Loss,
    Metrics,
    completion_share,
    objective,
    require_positive,
    require_weight,
    token_mean,
    within_completion,
)

WEIGHT_POWER = 0.5  # tempers GEPO's weights, so that the likeliest completion does not take over its group
MIN_SURPRISAL = 0.1  # nats
LONG_TOKENS = 128
MAX_TOKEN_WEIGHT = 2.0
MIN_DOUBT = 0.01  # This floor on 1 - P keeps rounding errors from growing.
ROUNDING = 1e-5  # the advantage of a completion that has all of its group's weight is 0 up to this


@objective(per="token", whole_groups=True, ignores_equal_rewards=True)
def gepo_token(batch: Batch, logp: Tensor, *, beta: float = 1.0, min_spread: float = 0.35) -> Loss:
    """-(1/N) sum_i sum_t c_i sg(w_it) p_it over all N tokens, with the c of `coefficients`.

    Every token weighs the same, so a long wrong completion is not punished less than a short one. The pull in c fades as
    completions grow, and each token's importance ratio r takes over: w = min(r^a, 2), with a = min(1, the group's mean
    length / LONG_TOKENS).

    Where c is positive, w is at least 1, much as in TOPR (arXiv 2503.14286). A good completion thus restores a token that
    the policy has lost since it was sampled. With w near 0, nothing would do so until newer rollouts arrive.
    """
    coefficient, metrics = coefficients(batch, logp.detach(), beta, min_spread)
    return _token_loss(batch, logp, coefficient), metrics


@objective(
    per="token", whole_groups=True, ignores_equal_rewards=True, explores=lambda options: bool(options["explore"])
)
def gepo_explore(
    batch: Batch, logp: Tensor, *, beta: float = 1.0, min_spread: float = 0.35, explore: float = 2.0
) -> Loss:
    """`gepo_token`, plus -(explore/N) sum_i f_i log(1 - P_i) over the short completions of groups that failed; the default.

    A policy that is sure of a wrong answer samples only that one, so its group has no advantages. The further term, an
    unlikelihood loss (arXiv 1908.04319) on the completion's probability P, moves probability to the next likeliest answers.
    It fades as P falls, so it needs no importance ratio and no target for the entropy. f is the share of the batch's mean
    reward that the group's best completion lacks. It is 0 for all but the group's worst completions, since a likely answer
    would otherwise be pushed down harder than a rarer and worse one. `learning_signal.py` says which groups have failed,
    and `learner/exploring.py` which steps explore at all.

    Short groups also get equal weights v, since GEPO's would let a likely answer gain on a better one. From twice their
    length on, this is exactly `gepo_token`.
    """
    require_weight("explore", explore)
    length = _group_mean(batch, batch.length * batch.live)
    weighting = (length / SHORT_TOKENS - 1).clamp(0, 1)
    coefficient, metrics = coefficients(batch, logp.detach(), beta, min_spread, weighting)
    shortfall = _shortfall(batch, length)
    probability = logp.detach().sum(1).exp()
    odds = probability / (1 - probability).clamp(min=MIN_DOUBT)  # This is the derivative of -log(1 - P) by log P.
    unlikelihood = token_mean(batch, (explore * shortfall * odds)[:, None] * logp)
    metrics |= {"explored_fraction": completion_share(batch, explore * shortfall > 0)}
    return _token_loss(batch, logp, coefficient) + unlikelihood, metrics


def _shortfall(batch: Batch, mean_length: Tensor) -> Tensor:
    """Return the f [B] of `gepo_explore`."""
    number, index = group_index(batch.group)
    best = group_max(batch.reward, index, number).clamp(min=0)[index]
    worst = -group_max(torch.where(batch.live, -batch.reward, -torch.inf), index, number)[index]
    has_failed = is_short_failure(best, mean_length, batch.pass_rate) & (batch.reward <= worst)
    return torch.where(has_failed, 1 - best / batch.pass_rate, 0.0)


def _token_loss(batch: Batch, logp: Tensor, coefficient: Tensor) -> Tensor:
    power = (_group_mean(batch, batch.length * batch.live) / LONG_TOKENS).clamp(max=1.0)
    weight = token_ratio(batch, logp.detach()).pow(power[:, None]).clamp(max=MAX_TOKEN_WEIGHT)
    weight = torch.where(coefficient[:, None] > 0, weight.clamp(min=1.0), weight)
    return -token_mean(batch, coefficient[:, None] * weight * logp)


def coefficients(
    batch: Batch, logp: Tensor, beta: float, min_spread: float, weighting: Tensor | float = 1.0
) -> tuple[Tensor, Metrics]:
    """Return c_i = G v_i (A_i - clip(beta D_i / H, -|A_i|, |A_i|)) [B]. A `weighting` of 0 makes the weights v equal.

    G is the size of i's group, and v its `tempered_weights`. A is the reward over max(standard deviation of the group's
    rewards, `min_spread`), and D the log importance ratio; both are centred on their group's mean under v. H is the group's
    `_surprisal`: an uncertain sampler, or one of long completions, is left further behind than a confident one.
    c has no gradient, and is `_balanced` where the clip has acted.

    The regression sees only odds within a group, and misses it when all of a group's completions become unlikely. So a
    completion above its group's plain mean keeps at least R^2 times that advantage as an anchor; R is from 0 to 1.
    """
    require_positive(beta=beta, min_spread=min_spread)
    require_whole_groups(batch, among=batch.group_spread > 0)
    weight = tempered_weights(batch, weighting * within_completion(batch, logp))  # [B]

    def centred(values: Tensor) -> Tensor:
        return values - _group_total(batch, weight * values)

    plain_advantage = batch.advantage / batch.group_spread.clamp(min=min_spread)
    advantage = centred(plain_advantage)
    moved = centred(sequence_log_ratio(batch, logp)) / _surprisal(batch)
    pull = (beta * moved).clamp(-advantage.abs(), advantage.abs())
    coefficient = _balanced(batch, batch.group_size * weight * (advantage - pull))
    anchor = batch.reward.clamp(0, 1).square() * plain_advantage
    is_good = (plain_advantage > 0) & (advantage > -ROUNDING)
    coefficient = torch.where(is_good, torch.maximum(coefficient, anchor), coefficient)
    return coefficient, {"clip_fraction": completion_share(batch, (advantage != 0) & (coefficient == 0))}


def tempered_weights(batch: Batch, mean_logp: Tensor) -> Tensor:
    """[B]: GEPO's weights to the WEIGHT_POWER, normalised to a sum of 1 in each group; 0 for a dropped completion.

    GEPO's denominator is the same for a whole group and cancels, so these weights do not depend on what a worker reports.
    """
    number, index = group_index(batch.group)
    log_weight = WEIGHT_POWER * mean_logp
    log_total = group_logsumexp(log_weight, batch.live, index, number)[index]
    return torch.where(batch.live, log_weight - log_total, -torch.inf).exp()


def _surprisal(batch: Batch) -> Tensor:
    """[B]: the mean of -log q over the completions of each one's group, which estimates the sampler's entropy."""
    log_q = torch.where(batch.mask, batch.behavior_logp, 0.0).sum(1)
    return (-_group_mean(batch, log_q)).clamp(min=MIN_SURPRISAL)


def _balanced(batch: Batch, coefficient: Tensor) -> Tensor:
    """Scale down each group's positive or negative coefficients [B], whichever weigh more, until they sum to 0.

    Off-policy, any other sum would move the policy towards or away from the sampler, whatever the rewards.
    """
    up = _group_total(batch, coefficient.clamp(min=0))
    down = -_group_total(batch, coefficient.clamp(max=0))
    own_side = torch.where(coefficient > 0, up, down)
    return torch.where(own_side > 0, coefficient / own_side * torch.minimum(up, down), 0.0)


def _group_mean(batch: Batch, values: Tensor) -> Tensor:
    return _group_total(batch, values) / torch.where(batch.live, batch.group_size, 1)


def _group_total(batch: Batch, values: Tensor) -> Tensor:
    """[B]: for each completion, the sum of values [B] over its group."""
    number, index = group_index(batch.group)
    return group_sum(values, index, number)[index]
