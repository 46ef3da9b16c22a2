"""VCPO: truncated sequence weights with the baseline that makes a group's gradient least variable (arXiv 2602.17616).

p is a token's log-prob, l_i a completion's log importance ratio, and its score the gradient of its summed log-prob.
sg stops gradients, and a live completion has at least one unmasked token.

b_g = sum(W R) / sum(W) over the group's live members, W_i = (omega_i ||score_i||)^2, where omega_i multiplies the score
in the loss: the constant that minimises the second moment of the group's gradient. Leave-one-out takes the sums without
completion i, so that b_i does not depend on it.

Invariants: weights are detached, the gradient flows through p alone; equal rewards and groups of one give exactly 0; a
group whose W sum to 0 or are not finite gets the plain mean; W is divided by the group's largest before squaring, so that
nothing under- or overflows. The step's learning rate, the other half of VCPO, is made from `ess`, never inside the loss.
"""

import math

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch, require_whole_groups, sequence_log_ratio
from p2prl.objectives.groups import group_index, group_max, group_sum
from p2prl.objectives.objective import (
    Loss,
    completion_mean,
    completion_share,
    objective,
    require_positive,
    within_completion,
)
from p2prl.objectives.sequence import truncated_log_weights


@objective(per="answer", score_norms=True, log_weights=truncated_log_weights, ignores_equal_rewards=True)
def vcpo(
    batch: Batch,
    logp: Tensor,
    *,
    cap: float = 8.0,
    length_norm: bool = True,
    leave_one_out: bool = False,
    by_spread: bool = False,
) -> Loss:
    """-(1/B) sum_i sg(omega_i A_i) (1/T_i) sum_t p, omega_i = min(e^(l_i), cap), A_i = R_i - b_g.

    `by_spread` divides A_i by the standard deviation of the group's rewards (+ 1e-4), as the authors' runs do.
    `length_norm=False`: sums of log-probs instead of means. Without score norms b_g is the group's plain mean, and the
    metric `baseline_min_variance` is 0. The authors' code has the weight twice in W; here it is there once.
    """
    require_positive(cap=cap)
    log_weight = sequence_log_ratio(batch, logp)
    omega = torch.exp(log_weight.clamp(max=math.log(cap)))
    advantage = batch.advantage
    if batch.score_norm is not None:
        advantage = min_variance_advantage(batch, omega, leave_one_out=leave_one_out, length_norm=length_norm)
    if by_spread:
        advantage = advantage / (batch.group_spread + 1e-4)
    mean = within_completion(batch, logp)
    score = mean if length_norm else mean * batch.length
    metrics = {
        "capped_fraction": completion_share(batch, log_weight > math.log(cap)),
        "baseline_min_variance": completion_share(batch, torch.full_like(batch.live, batch.score_norm is not None)),
    }
    return -completion_mean(batch, omega * advantage * score), metrics


def min_variance_advantage(
    batch: Batch, omega: Tensor, *, leave_one_out: bool = False, length_norm: bool = True
) -> Tensor:
    """R - b [B]. `omega` [B]; the score is s_i / T_i, or s_i without `length_norm`; `batch.score_norm` is ||s_i||.

    Raises BatchError when the batch is a micro-batch that cuts a group.
    """
    assert batch.score_norm is not None
    require_whole_groups(batch)
    live = batch.live
    number, index = group_index(batch.group)
    size = omega * batch.score_norm / (batch.length if length_norm else 1.0)
    size = torch.where(live, size, 0.0)
    # The advantage, not the reward, is averaged: the same baseline, and exactly 0 for equal rewards.
    shift = (_mean_of_others if leave_one_out else _weighted_mean)(size, batch.advantage, index, number)
    return torch.where(live, batch.advantage - shift, 0.0)


def _weighted_mean(size: Tensor, value: Tensor, index: Tensor, number: int) -> Tensor:
    """[B], sum(size^2 value) / sum(size^2) over the completion's group; 0 where that is undefined."""
    square = _squares(size, index, number)
    total = group_sum(square, index, number)
    shift = group_sum(square * value, index, number) / torch.where(total > 0, total, 1.0)
    return torch.where((total > 0) & shift.isfinite(), shift, 0.0)[index]


def _mean_of_others(size: Tensor, value: Tensor, index: Tensor, number: int) -> Tensor:
    """[B], the weighted mean over the group without the completion itself; 0 where that is undefined."""
    square = _squares(size, index, number)
    rest = group_sum(square, index, number)[index] - square
    shift = (group_sum(square * value, index, number)[index] - square * value) / torch.where(rest > 0, rest, 1.0)
    shift = torch.where((rest > 0) & shift.isfinite(), shift, 0.0)
    # Subtracting the largest share may leave nothing of the others, so that completion gets sums of its own.
    largest = _first_largest(size, index, number)
    return torch.where(largest, _weighted_mean(torch.where(largest, 0.0, size), value, index, number), shift)


def _squares(size: Tensor, index: Tensor, number: int) -> Tensor:
    top = group_max(size, index, number)[index]
    return torch.where(top > 0, size / torch.where(top > 0, top, 1.0), 0.0).square()


def _first_largest(size: Tensor, index: Tensor, number: int) -> Tensor:
    """bool [B]: the first completion of each group with the largest size."""
    rows = torch.arange(len(size), device=size.device)
    candidates = torch.where(size == group_max(size, index, number)[index], rows, len(size))
    first = torch.full((number,), len(size), dtype=rows.dtype, device=size.device)
    return rows == first.scatter_reduce_(0, index, candidates, "amin")[index]
