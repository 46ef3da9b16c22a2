"""Effective sample size: how much information a batch of stale completions still holds, and what step size it allows.

Invariants: in log space and float64, no epsilon; states merge associatively, so that learners and micro-batches give
one rho (rho itself is never averaged). Source: VCPO, arXiv 2602.17616.
"""

import math

import msgspec
import torch
from torch import Tensor


class EssState(msgspec.Struct, frozen=True):
    """Sums over n completions relative to the largest log weight: sum e^(l - max) and sum e^(2 (l - max))."""

    max: float = -math.inf
    sum: float = 0.0
    sum2: float = 0.0
    n: int = 0

    @classmethod
    def of(cls, log_weight: Tensor) -> EssState:
        """From log weights [B]; -inf is a weight of 0, which counts in n."""
        if not log_weight.numel():
            return cls()
        values = log_weight.detach().to("cpu", torch.float64)
        top = values.max().item()
        if not math.isfinite(top):
            return cls(top if top == -math.inf else math.nan, 0.0, 0.0, values.numel())
        weights = torch.exp(values - top)
        return cls(top, weights.sum().item(), weights.square().sum().item(), values.numel())

    def merge(self, other: EssState) -> EssState:
        num = self.n + other.n
        if math.isnan(self.max) or math.isnan(other.max):
            return EssState(math.nan, 0.0, 0.0, num)
        top = max(self.max, other.max)
        if top == -math.inf:
            return EssState(top, 0.0, 0.0, num)
        mine = math.exp(self.max - top)
        theirs = math.exp(other.max - top)
        return EssState(
            top, self.sum * mine + other.sum * theirs, self.sum2 * mine * mine + other.sum2 * theirs * theirs, num
        )

    def scaled(self, num: int) -> EssState:
        """Return the state of `num` completions like these."""
        share = num / self.n if self.n else 0.0
        return EssState(self.max, self.sum * share, self.sum2 * share, num if self.n else 0)

    @property
    def rho(self) -> float:
        """(sum w)^2 / (B sum w^2); nan when it is undefined (no completions, no weight, a weight that is not finite)."""
        if self.n == 0 or not self.sum2 > 0 or not math.isfinite(self.max):
            return math.nan
        return self.sum * self.sum / self.sum2 / self.n

    @property
    def top_share(self) -> float:
        """max w / sum w, the share of the heaviest completion; nan when undefined."""
        return 1 / self.sum if self.n and self.sum > 0 and math.isfinite(self.max) else math.nan


def ess_ratio(log_ratio: Tensor) -> float:
    """Return the effective sample size over the batch size, of log importance ratios [B]; nan where it is undefined."""
    return EssState.of(log_ratio).rho


def lr_multiplier(rho: float, on_policy_ess: float = 1.0, power: float = 0.5) -> float:
    """min(1, rho / on_policy_ess) ** power; 0.0 (skip the step) when rho is not finite; an impossible divisor counts as 1.

    `on_policy_ess` is the rho of on-policy data. `power` 0.5 is VCPO's square root; with 1.0 the step shrinks as fast as rho.
    """
    if not math.isfinite(rho) or rho < 0:
        return 0.0
    share = min(1.0, rho / usable_on_policy_ess(on_policy_ess))
    return math.sqrt(share) if power == 0.5 else share**power


def usable_on_policy_ess(on_policy_ess: float) -> float:
    return on_policy_ess if math.isfinite(on_policy_ess) and on_policy_ess > 0 else 1.0
