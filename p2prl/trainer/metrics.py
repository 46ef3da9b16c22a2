"""A step's metrics: sums while micro-batches run, means once all parts are merged.

Invariants: a mean is over all completions or tokens of the step, whichever learner computed them; `clip_fraction_fresh` is a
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
from p2prl.trainer.collate import Rows
from p2prl.trainer.logprobs import TokenLogprobs

# Merge the parts of one step, computed by one or several learners. No model, no I/O.
#
# Invariant: every field is a sum, or merges like one, so the order and the number of parts don't matter; means are
# computed from the merged part.

NO_ANSWERS = EssState()


@dataclass(frozen=True)
class Part:
    """`gradient` is the sum over the part's completions (or tokens), not yet divided by their number; may be []."""

    gradient: list[Tensor] = field(default_factory=list)
    ess: EssState = NO_ANSWERS  # of the importance ratios
    ess_weights: EssState = NO_ANSWERS  # of the weights that the objective used, or of the ratios of segments
    num_answers: int = 0
    num_tokens: int = 0
    num_groups: int = 0
    sums: dict[str, float] = field(default_factory=dict)
    maxima: dict[str, float] = field(default_factory=dict)
    faults: tuple[str, ...] = ()  # why the step must be skipped
    log_ratios: tuple[tuple[int, float], ...] = ()  # (group's place in the step, log ratio)
    lowest: tuple[tuple[float, float], ...] = ()  # (a group's lowest reward, its prompt's chance)
    share: float = 1.0  # of the entries of each work unit's gradient that were kept


def merge(parts: Sequence[Part]) -> Part:
    gradients = [part.gradient for part in parts if part.gradient]
    sums: Counter[str] = Counter()
    for part in parts:
        sums.update(part.sums)
    return Part(
        gradient=[reduce(torch.add, values) for values in zip(*gradients, strict=True)],
        ess=reduce(EssState.merge, [part.ess for part in parts], NO_ANSWERS),
        ess_weights=reduce(EssState.merge, [part.ess_weights for part in parts], NO_ANSWERS),
        num_answers=sum(part.num_answers for part in parts),
        num_tokens=sum(part.num_tokens for part in parts),
        num_groups=sum(part.num_groups for part in parts),
        sums=dict(sums),
        maxima={
            name: max(each.maxima.get(name, value) for each in parts)
            for part in parts
            for name, value in part.maxima.items()
        },
        faults=tuple(fault for part in parts for fault in part.faults),
        log_ratios=tuple(pair for part in parts for pair in part.log_ratios),
        lowest=tuple(pair for part in parts for pair in part.lowest),
    )


def with_log_ratios(part: Part, log_ratios: Sequence[Sequence[float]]) -> Part:
    """Return the part with these log ratios for each group."""
    return replace(
        part, log_ratios=tuple((group, value) for group, values in enumerate(log_ratios) for value in values)
    )


def by_group(part: Part, num_groups: int) -> tuple[tuple[float, ...], ...]:
    """Return the part's log ratios for each group; () for a group without a usable completion."""
    found: list[list[float]] = [[] for _ in range(num_groups)]
    for group, value in part.log_ratios:
        found[group].append(value)
    return tuple(map(tuple, found))


_COUNTS = ("equal_reward_groups", "dropped_answers")
_PER_TOKEN = ("kl", "entropy", "age_mean")
# Shown under one name, whether the objective clips completions or tokens.
_CLIPS = ("clip_fraction", "clip_fraction_positive", "clip_fraction_negative", "clip_fraction_fresh")


def summary(rows: Rows) -> Part:
    """Return what is known before the forward pass."""
    batch = rows.batch
    live = batch.live
    reward = batch.reward
    fresh = batch.mask & (batch.age == 0)
    ages = batch.age[batch.mask].double()
    groups = {int(number): reward[live & (batch.group == number)] for number in torch.unique(batch.group[live])}
    sums = {
        "reward_mean": reward[live].double().sum().item(),
        "age_mean": ages.sum().item(),
        "completion_length": float(batch.mask.sum()),
        "equal_reward_groups": float(sum(bool((values == values[0]).all()) for values in groups.values())),
        "dropped_answers": float(rows.num_dropped + int((~live).sum())),
        "fresh_fraction": float((live & (fresh == batch.mask).all(1)).sum()),
        "fresh_tokens": float(fresh.sum()),
    }
    return Part(
        num_answers=int(live.sum()),
        num_tokens=int(batch.mask.sum()),
        num_groups=len(groups),
        sums=sums,
        maxima={"age_max": ages.max().item(), "reward_max": reward[live].max().item()} if groups else {},
        lowest=tuple((values.min().item(), rows.chances.get(number, 1.0)) for number, values in groups.items()),
    )


@torch.no_grad()
def with_sums(part: Part, batch: Batch, tokens: TokenLogprobs, loss: Loss, objective: Objective) -> Part:
    """Add a micro-batch's metrics. The loss is a sum; the objective's metrics are shares of the whole batch."""
    ratios = log_ratio(batch, tokens.logp)
    sums = {name: value * _count(name, batch.num_answers, batch.num_tokens) for name, value in loss[1].items()} | {
        "loss": loss[0].item(),
        "kl": sampler_kl(batch, tokens.logp).sum().item(),
        "entropy": tokens.entropy.sum().item(),
        "log_ratio_mean": ratios.sum().item(),
    }
    return replace(
        with_ess(part, batch, tokens.logp, objective),
        sums=part.sums | {name: part.sums.get(name, 0.0) + value for name, value in sums.items()},
        log_ratios=(*part.log_ratios, *zip(batch.group[batch.live].tolist(), ratios.tolist(), strict=True)),
    )


@torch.no_grad()
def with_ess(part: Part, batch: Batch, logp: Tensor, objective: Objective) -> Part:
    """Add a micro-batch to both effective sample sizes."""
    return replace(
        part,
        ess=part.ess.merge(EssState.of(log_ratio(batch, logp))),
        ess_weights=part.ess_weights.merge(EssState.of(objective.log_weights(batch, logp))),
    )


def driving_ess(part: Part, recipe: Recipe) -> EssState:
    """Return the effective sample size that the recipe scales the step by."""
    return part.ess_weights if recipe.objective.step_size in ("weights", "segments") else part.ess


def step_metrics(part: Part, per: Per) -> dict[str, float]:
    """Divide the sums by the step's completions or tokens. `per`: what the loss is a mean over."""
    always = ("loss", "kl", "entropy", "log_ratio_mean", "fresh_fraction", "fresh_tokens")
    sums = dict.fromkeys(always, 0.0) | part.sums
    fresh = sums["fresh_fraction"], sums.pop("fresh_tokens")
    metrics = {}
    for name, value in sums.items():
        whole = fresh if name.endswith("_fresh") else (part.num_answers, part.num_tokens)
        divisor = whole[per == "token"] if name == "loss" else _count(name, *whole)
        metrics[name] = value if name in _COUNTS else value / max(divisor, 1)
    for name in _CLIPS:
        if f"token_{name}" in metrics:
            metrics.setdefault(name, metrics[f"token_{name}"])
    return metrics | {
        "age_max": part.maxima.get("age_max", 0.0),
        "tokens": float(part.num_tokens),
        "answers": float(part.num_answers),
        "ess_ratio": _finite(part.ess.rho),
        "ess_ratio_weights": _finite(part.ess_weights.rho),
        "weight_top_share": _finite(part.ess.top_share),
    }


def _count(metric: str, answers: float, tokens: float) -> float:
    """Return the number that a metric is a share or a mean of."""
    return tokens if metric.startswith("token_") or metric in _PER_TOKEN else answers


def _finite(value: float) -> float:
    return value if math.isfinite(value) else 0.0
