"""The completions that an objective sees, as padded tensors.

In formulas, p and q are a token's log-probs under the trained policy and the behaviour policy.

Invariants: a completion without a usable token (none sampled, a log-prob or reward that is not finite) is dropped before
anything is counted; padding has no influence; losses and gradients of the micro-batches that `split` returns sum to those of
the whole batch.
"""

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

import torch
from torch import Tensor

from p2prl.errors import BatchError
from p2prl.objectives.groups import all_equal, group_index, group_logsumexp, group_sd, group_sum

# Bounds a log-ratio before its exponential: e^60 and sums of it are finite in float32. A token past that has no gradient.
RATIO_LIMIT = 60.0
# Bounds a completion's summed log-prob: times weights and advantages it must stay finite in float32.
MAX_LOGPROB_SUM = 1e30
SEGMENT_TOKENS = 16
_PREPARED: Any = None  # until `prepare` computes it


@dataclass(frozen=True)
class Batch:
    """B completions of at most T tokens. `prepare` computes the fields from `log_expectation` on, unless they are given."""

    group: Tensor  # long [B], any numbers; equal ones belong to one prompt
    mask: Tensor  # bool [B, T], the tokens that the policy itself sampled
    behavior_logp: Tensor  # float [B, T], as recorded when they were sampled
    reward: Tensor  # float [B]
    age: Tensor  # long [B, T], staleness in versions
    score_norm: Tensor | None = None  # float [B], norm of the gradient of the completion's summed log-prob
    prox_logp: Tensor | None = None  # float [B, T], under the proximal policy
    log_expectation: Tensor = _PREPARED  # float [B], GEPO's log E of the completion's group
    advantage: Tensor = _PREPARED  # float [B], reward minus the group's mean
    num_answers: float = _PREPARED  # live completions of the whole batch: what a mean divides by
    num_tokens: float = _PREPARED
    group_size: Tensor = _PREPARED  # long [B], live completions in the completion's group
    group_spread: Tensor = _PREPARED  # float [B], standard deviation (n - 1) of the group's rewards
    tail_moment: Tensor | None = None  # float [B, T], `tail_moments` of prox_logp; None without it
    base_logp: Tensor | None = None  # float [B, T], under the base model
    entropy: Tensor | None = None  # float [B, T], of the policy at each token, without gradient
    step: int = 0  # of the version that is trained further
    is_truncated: Tensor | None = None  # bool [B], ended by the length limit
    mean_reward: float = _PREPARED  # This is of the whole step, before any screening.
    # Exploring holds groups against this. It is `mean_reward`, but 0 if none was given and a reward is neither 0 nor 1.
    pass_rate: float = _PREPARED

    @property
    def live(self) -> Tensor:
        """bool [B]: the completions with at least one unmasked token."""
        return self.mask.any(1)

    @property
    def length(self) -> Tensor:
        """[B], tokens of each completion, at least 1 so that it can divide."""
        return self.mask.sum(1).clamp(min=1).to(self.behavior_logp.dtype)

    def prepare(self) -> Batch:
        """Drop unusable completions and compute the statistics. Doing it twice changes nothing."""
        self._check()
        mask = self.mask.bool()
        usable = _usable(mask, self.behavior_logp) & self.reward.isfinite()
        if self.prox_logp is not None:
            usable &= _usable(mask, self.prox_logp)
        mask = mask & usable[:, None]
        reward = torch.where(usable, self.reward, 0.0)
        batch = replace(self, mask=mask, reward=reward)
        live = batch.live
        number, index = group_index(self.group)
        size = group_sum(live.to(torch.long), index, number)
        mean = group_sum(torch.where(live, reward, 0.0), index, number) / size.clamp(min=1)
        equal = all_equal(reward, live, index, number)
        # Exactly 0 where rewards are equal: a mean of equal numbers need not be that number.
        advantage = torch.where(live & ~equal[index], reward - mean[index], 0.0)
        mean_q = torch.where(mask, self.behavior_logp, 0.0).sum(1) / batch.length
        expectation = group_logsumexp(2 * mean_q, live, index, number) - group_logsumexp(mean_q, live, index, number)
        mean_reward = float(reward[live].mean()) if self.mean_reward is None and live.any() else self.mean_reward or 0.0
        is_graded = self.mean_reward is None and bool(((reward != 0) & (reward != 1))[live].any())
        computed = {
            "log_expectation": torch.where(live, expectation[index], 0.0),
            "advantage": advantage,
            "num_answers": float(live.sum()),
            "num_tokens": float(mask.sum()),
            "mean_reward": mean_reward,
            "pass_rate": 0.0 if is_graded else mean_reward,
            "group_size": size[index],
            "group_spread": group_sd(advantage, live, index, number)[index],
        }
        if self.prox_logp is not None and self.tail_moment is None:
            computed["tail_moment"] = tail_moments(batch, self.prox_logp)
        return replace(batch, **{name: value for name, value in computed.items() if getattr(self, name) is None})

    def split(self, rows: Tensor | Sequence[int]) -> Batch:
        """Return the micro-batch with these N rows; it keeps the statistics of the whole batch.

        Raises BatchError for rows that cut a group where score norms are known: the minimum-variance baseline needs
        whole groups.
        """
        whole = self.prepare()
        rows = torch.as_tensor(rows, dtype=torch.long)
        part = replace(whole, **{name: value[rows.to(value.device)] for name, value in whole._tensors().items()})
        if part.score_norm is not None:
            require_whole_groups(part)
        return part

    def to(self, device: torch.device | str) -> Batch:
        return replace(self, **{name: value.to(device) for name, value in self._tensors().items()})

    def _tensors(self) -> dict[str, Tensor]:
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return {name: value for name, value in values.items() if isinstance(value, Tensor)}

    def _check(self) -> None:
        shape = tuple(self.mask.shape)
        if len(shape) != 2:
            raise BatchError(f"a batch's mask is [completions, tokens], not {list(shape)}")
        for names, wanted in (
            (("behavior_logp", "age", "prox_logp"), shape),
            (("group", "reward", "score_norm", "log_expectation", "advantage"), shape[:1]),
        ):
            for name in names:
                value = getattr(self, name)
                if value is not None and tuple(value.shape) != wanted:
                    raise BatchError(
                        f"the batch's {name} is {list(value.shape)}, its mask {list(shape)}; they must agree"
                    )
        if self.age.is_floating_point():
            raise BatchError("the batch's ages are floating-point numbers; an age is a whole number of versions")
        if bool(((self.age < 0) & self.mask.bool()).any()):
            raise BatchError("the batch has tokens of negative age; a token can't be newer than the learner's weights")


def require_whole_groups(batch: Batch, among: Tensor | bool = True) -> None:
    """Raise BatchError when a prepared micro-batch lacks live completions of a group. `among` (bool [B]) limits the check."""
    live = batch.live
    number, index = group_index(batch.group)
    here = group_sum(live.long(), index, number)[index]
    if bool((here != batch.group_size)[live & among].any()):
        raise BatchError("the objective's baseline needs whole groups; this micro-batch cuts one")


def checked_logp(batch: Batch, logp: Tensor) -> Tensor:
    """Return logp [B, T] with padding set to 0, before an exp meets it. Raises BatchError for others not finite."""
    if logp.shape != batch.mask.shape:
        raise BatchError(f"logp is {list(logp.shape)}, the batch's mask {list(batch.mask.shape)}; they must agree")
    if not bool(_usable(batch.mask, logp.detach()).all()):
        raise BatchError("the policy gives log-probs that are not finite; its weights or its arithmetic are broken")
    return torch.where(batch.mask, logp, 0.0)


def token_log_ratio(batch: Batch, logp: Tensor) -> Tensor:
    """p - q on sampled tokens, 0 elsewhere: [B, T]."""
    return torch.where(batch.mask, logp - torch.where(batch.mask, batch.behavior_logp, 0.0), 0.0)


def token_ratio(batch: Batch, logp: Tensor) -> Tensor:
    """exp(p - q) on sampled tokens, 1 elsewhere: [B, T], within e^+-60."""
    return torch.exp(token_log_ratio(batch, logp).clamp(-RATIO_LIMIT, RATIO_LIMIT))


def sequence_log_ratio(batch: Batch, logp: Tensor) -> Tensor:
    """l_i = sum over sampled tokens of (p - q): [B], 0 for a dropped completion, no gradient."""
    return token_log_ratio(batch, logp.detach()).sum(1)


def log_ratio(batch: Batch, logp: Tensor) -> Tensor:
    """l_i of the live completions alone, in float64."""
    return token_log_ratio(batch, logp.detach()).double().sum(1)[batch.live]


def segment_log_ratio(batch: Batch, logp: Tensor) -> Tensor:
    """Sums of p - q over each SEGMENT_TOKENS sampled tokens of the live completions, and over their last ones, in float64.

    The variance of l_i grows with a completion's length; that of a segment does not. A short completion is one segment.
    """
    segment = (batch.mask.cumsum(1) - 1).clamp(min=0) // SEGMENT_TOKENS
    ratios = token_log_ratio(batch, logp.detach()).double()
    sums = torch.zeros_like(ratios).scatter_add_(1, segment, ratios)
    return sums[torch.arange(sums.shape[1], device=sums.device) < num_segments(batch)[:, None]]


def num_segments(batch: Batch) -> Tensor:
    """long [B]: the number of segments of each completion."""
    return -(-batch.mask.sum(1) // SEGMENT_TOKENS)


def normalised_advantage(batch: Batch) -> Tensor:
    """GRPO's A' = (R - mean) / (sd + 1e-4) [B] of a prepared batch."""
    return batch.advantage / (batch.group_spread + 1e-4)


def tail_moments(batch: Batch, logp: Tensor) -> Tensor:
    """[B, T]: for each token the mean of (p - q)^2 over it and all tokens of the batch that drifted less; 0 elsewhere.

    It falls from the token that drifted most to the one that drifted least, so that "below a limit" drops the
    fewest tokens that bring the mean of the rest under the limit.
    """
    drift = token_log_ratio(batch, logp.detach())[batch.mask].square()
    ascending, order = torch.sort(drift, stable=True)
    count = torch.arange(1, len(drift) + 1, dtype=drift.dtype, device=drift.device)
    mean = torch.empty_like(drift)
    mean[order] = ascending.cumsum(0) / count
    result = torch.zeros_like(batch.behavior_logp)
    result[batch.mask] = mean
    return result


def _usable(mask: Tensor, logp: Tensor) -> Tensor:
    """bool [B]: the completion's summed log-prob is finite and not too large to compute with."""
    return torch.where(mask, logp, 0.0).sum(1).abs() < MAX_LOGPROB_SUM
