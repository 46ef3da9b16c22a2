"""Merge the parts of one step, computed by one or several learners. No model, no I/O.

In: `Part`s. Out: one `Part`.

Invariant: every field is a sum, or merges like one, so the order and the number of parts don't matter; means are
computed from the merged part.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from functools import reduce

import torch
from torch import Tensor

from p2prl.objectives.ess import EssState

NO_ANSWERS = EssState()


@dataclass(frozen=True)
class Part:
    """`gradient` is the sum over the part's answers (or tokens), not yet divided by their number; [] without answers."""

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
    share: float = 1.0  # of the entries of each lot's gradient that were kept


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
    """Return the part's log ratios for each group; () for a group without a usable answer."""
    found: list[list[float]] = [[] for _ in range(num_groups)]
    for group, log_ratio in part.log_ratios:
        found[group].append(log_ratio)
    return tuple(map(tuple, found))
