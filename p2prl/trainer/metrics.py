"""A step's metrics: sums while micro-batches run, means once all partial gradients are merged.

Age is staleness in versions, and fresh means age 0. A live completion has an unmasked token. "Answers" are completions.

Invariants: a mean is over all completions or tokens of the step, whichever learner computed them, but one that needs the
model leaves out the idle groups, which have no gradient and get no pass; `clip_fraction_fresh` is a
share of the fresh completions (or tokens) alone: GEPO's weights clip some even when nothing is stale.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import reduce

import torch
from torch import Tensor

from p2prl.objectives.batch import Batch, log_ratio
from p2prl.objectives.ess import EssState
from p2prl.objectives.kl import sampler_kl
from p2prl.objectives.objective import Loss, Objective, Per
from p2prl.recipe import Recipe
from p2prl.step_records import PASSED_TOKENS
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import TokenLogprobs

EMPTY_ESS = EssState()


@dataclass(frozen=True)
class PartialGradient:
    """The gradient and the summed metrics of some groups of a step.

    `gradient` is the sum over their completions (or tokens), not yet divided by their number; it may be [].
    """

    gradient: list[Tensor] = field(default_factory=list)
    ess: EssState = EMPTY_ESS  # This is the effective sample size of the importance ratios.
    # This is the effective sample size of the objective's weights, or of the segments' ratios.
    ess_weights: EssState = EMPTY_ESS
    num_completions: int = 0
    num_tokens: int = 0
    num_groups: int = 0
    sums: dict[str, float] = field(default_factory=dict)
    maxima: dict[str, float] = field(default_factory=dict)
    faults: tuple[str, ...] = ()  # Each fault is a reason to skip the step.
    # Each pair is a group's index in the step, and a log importance ratio.
    log_ratios: tuple[tuple[int, float], ...] = ()
    lowest: tuple[float, ...] = ()  # This has each group's lowest reward.
    idle: PartialGradient | None = None  # This is the `summary` of the groups that got no pass.
    signal: float = 0.0  # See `automatic_rate.Evidence`.
    # A sum of sparsified gradients has this estimate of the L1 norm that it would have had otherwise; 0.0 if there is none.
    dense_l1: float | None = None

    @property
    def is_idle(self) -> bool:
        """Whether it has completions, none of which got a pass."""
        return self.idle is not None and 0 < self.idle.num_completions == self.num_completions

    def divisor(self, per: Per) -> float:
        """Return the number that turns the summed gradient into a mean."""
        return max(self.num_completions if per == "answer" else self.num_tokens, 1)


def merge(partial_grads: Sequence[PartialGradient]) -> PartialGradient:
    """Merge the partial gradients of one step, computed by one or several learners. No model, no I/O.

    Invariant: every field is a sum, or merges like one, so the order and the number of partial gradients don't matter;
    means are computed from the merged partial gradient.
    """
    gradients = [partial_grad.gradient for partial_grad in partial_grads if partial_grad.gradient]
    sums: Counter[str] = Counter()
    for partial_grad in partial_grads:
        sums.update(partial_grad.sums)
    idle = [partial_grad.idle for partial_grad in partial_grads if partial_grad.idle]
    return PartialGradient(
        gradient=[reduce(torch.add, values) for values in zip(*gradients, strict=True)],
        ess=reduce(EssState.merge, [partial_grad.ess for partial_grad in partial_grads], EMPTY_ESS),
        ess_weights=reduce(EssState.merge, [partial_grad.ess_weights for partial_grad in partial_grads], EMPTY_ESS),
        num_completions=sum(partial_grad.num_completions for partial_grad in partial_grads),
        num_tokens=sum(partial_grad.num_tokens for partial_grad in partial_grads),
        num_groups=sum(partial_grad.num_groups for partial_grad in partial_grads),
        sums=dict(sums),
        maxima={
            name: max(other.maxima.get(name, value) for other in partial_grads)
            for partial_grad in partial_grads
            for name, value in partial_grad.maxima.items()
        },
        faults=tuple(fault for partial_grad in partial_grads for fault in partial_grad.faults),
        log_ratios=tuple(pair for partial_grad in partial_grads for pair in partial_grad.log_ratios),
        lowest=tuple(reward for partial_grad in partial_grads for reward in partial_grad.lowest),
        idle=merge(idle) if idle else None,
        signal=sum(partial_grad.signal for partial_grad in partial_grads),
    )


def with_log_ratios(partial_grad: PartialGradient, log_ratios: Sequence[Sequence[float]]) -> PartialGradient:
    """Return the partial gradient with these log ratios for each group."""
    return replace(
        partial_grad, log_ratios=tuple((group, value) for group, values in enumerate(log_ratios) for value in values)
    )


def by_group(partial_grad: PartialGradient, num_groups: int) -> tuple[tuple[float, ...], ...]:
    """Return the partial gradient's log ratios for each group; () for a group without a usable completion."""
    ratios: list[list[float]] = [[] for _ in range(num_groups)]
    for group, value in partial_grad.log_ratios:
        ratios[group].append(value)
    return tuple(map(tuple, ratios))


_COUNTS = ("equal_reward_groups", "dropped_answers")
_PER_TOKEN = ("kl", "entropy", "age_mean")
# Shown under one name, whether the objective clips completions or tokens.
_CLIPS = ("clip_fraction", "clip_fraction_positive", "clip_fraction_negative", "clip_fraction_fresh")


def summary(rows: Rows) -> PartialGradient:
    """Return what is known before the forward pass."""
    batch = rows.batch
    live = batch.live
    reward = batch.reward
    fresh = batch.mask & (batch.age == 0)
    ages = batch.age[batch.mask].double()
    groups = {int(number): reward[live & (batch.group == number)] for number in torch.unique(batch.group[live])}
    best = max((values.max().item() for values in groups.values()), default=0.0)
    sums = {
        "reward_mean": reward[live].double().sum().item(),
        "age_mean": ages.sum().item(),
        "completion_length": float(batch.mask.sum()),
        "equal_reward_groups": float(sum(bool((values == values[0]).all()) for values in groups.values())),
        "dropped_answers": float(rows.num_dropped + int((~live).sum())),
        "fresh_fraction": float((live & (fresh == batch.mask).all(1)).sum()),
        "fresh_tokens": float(fresh.sum()),
    }
    return PartialGradient(
        num_completions=int(live.sum()),
        num_tokens=int(batch.mask.sum()),
        num_groups=len(groups),
        sums=sums,
        maxima={"age_max": ages.max().item(), "reward_max": best} if groups else {},
        lowest=tuple(values.min().item() for values in groups.values()),
    )


def with_idle(partial_grad: PartialGradient, idle: Rows) -> PartialGradient:
    """Note the rows that get no pass. The sampler's own log-probs are an unbiased estimate of their entropy."""
    entropy = -idle.batch.behavior_logp[idle.batch.mask].double().sum().item()
    return replace(partial_grad, idle=summary(idle), sums=partial_grad.sums | {"entropy": entropy})


@torch.no_grad()
def with_sums(
    partial_grad: PartialGradient, batch: Batch, tokens: TokenLogprobs, loss: Loss, objective: Objective
) -> PartialGradient:
    """Add a micro-batch's metrics. The loss is a sum; the objective's metrics are shares of the whole batch."""
    ratios = log_ratio(batch, tokens.logp)
    sums = {name: value * _count(name, batch.num_answers, batch.num_tokens) for name, value in loss[1].items()} | {
        "loss": loss[0].item(),
        "kl": sampler_kl(batch, tokens.logp).sum().item(),
        "entropy": tokens.entropy.sum().item(),
        "log_ratio_mean": ratios.sum().item(),
    }
    return replace(
        with_ess(partial_grad, batch, tokens.logp, objective),
        sums=partial_grad.sums | {name: partial_grad.sums.get(name, 0.0) + value for name, value in sums.items()},
        log_ratios=(*partial_grad.log_ratios, *zip(batch.group[batch.live].tolist(), ratios.tolist(), strict=True)),
    )


@torch.no_grad()
def with_ess(partial_grad: PartialGradient, batch: Batch, logp: Tensor, objective: Objective) -> PartialGradient:
    """Add a micro-batch to both effective sample sizes."""
    return replace(
        partial_grad,
        ess=partial_grad.ess.merge(EssState.of(log_ratio(batch, logp))),
        ess_weights=partial_grad.ess_weights.merge(EssState.of(objective.log_weights(batch, logp))),
    )


def step_size_ess(partial_grad: PartialGradient, recipe: Recipe) -> EssState:
    """Return the effective sample size that the recipe scales the step by."""
    return partial_grad.ess_weights if recipe.objective.step_size in ("weights", "segments") else partial_grad.ess


def step_metrics(partial_grad: PartialGradient, per: Per) -> dict[str, float]:
    """Divide the sums by the step's completions or tokens. `per`: what the loss is a mean over."""
    idle = partial_grad.idle or PartialGradient()
    always = ("loss", "entropy", "fresh_fraction", "fresh_tokens")
    sums = dict.fromkeys(always + (() if partial_grad.is_idle else ("kl", "log_ratio_mean")), 0.0) | partial_grad.sums
    fresh = [sums[name] - idle.sums.get(name, 0.0) for name in ("fresh_fraction", "fresh_tokens")]
    everything = partial_grad.num_completions, partial_grad.num_tokens
    passed = partial_grad.num_completions - idle.num_completions, partial_grad.num_tokens - idle.num_tokens
    del sums["fresh_tokens"]
    of_everything = (*always, *idle.sums, "explored_fraction")
    metrics = {}
    for name, value in sums.items():
        whole = fresh if name.endswith("_fresh") else everything if name in of_everything else passed
        divisor = whole[per == "token"] if name == "loss" else _count(name, *whole)
        metrics[name] = value if name in _COUNTS else value / max(divisor, 1)
    for name in _CLIPS:
        if f"token_{name}" in metrics:
            metrics.setdefault(name, metrics[f"token_{name}"])
    if idle.num_tokens:
        metrics[PASSED_TOKENS] = float(passed[1])
    if not partial_grad.is_idle:
        metrics["ess_ratio"] = _finite(partial_grad.ess.rho)
        metrics["ess_ratio_weights"] = _finite(partial_grad.ess_weights.rho)
        metrics["weight_top_share"] = _finite(partial_grad.ess.top_share)
    return metrics | {
        "age_max": partial_grad.maxima.get("age_max", 0.0),
        "tokens": float(partial_grad.num_tokens),
        "answers": float(partial_grad.num_completions),
    }


def _count(metric: str, completions: float, tokens: float) -> float:
    """Return the number that a metric is a share or a mean of."""
    return tokens if metric.startswith("token_") or metric in _PER_TOKEN else completions


def _finite(value: float) -> float:
    return value if math.isfinite(value) else 0.0
