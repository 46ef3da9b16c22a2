"""Compares the stored scores of versions. Pure.

Most of a score's standard error comes from the choice of prompts. All versions get the same prompts, so that part cancels
in their differences by prompt. The scores must be comparable in the sense of `ranking.py`.
"""

import math
from collections.abc import Sequence
from statistics import fmean
from typing import NamedTuple

from p2prl.evaluation.details import TOTAL, set_column
from p2prl.evaluation.results import Score

MIN_PAIRS = 8  # Fewer differences say too little about their own spread.


class Difference(NamedTuple):
    """`error` is the standard error of `change`. It is infinite if no score has a known one."""

    change: float
    error: float
    is_paired: bool = False


def mean_of(score: Score, column: str = TOTAL) -> float | None:
    """Return the total reward, the mean of a reward function before its weight, or that of a set."""
    if column == TOTAL:
        return score.reward
    sets = {set_column(index): reward for index, reward in enumerate(score.sets)}
    return score.functions.get(column, sets.get(column))


def difference(later: Score, earlier: Score, column: str = TOTAL) -> Difference:
    """Return `later` minus `earlier`: paired if both have their values by prompt, and else as independent scores."""
    return pooled_difference([later], [earlier], column)


def pooled_difference(later: Sequence[Score], earlier: Sequence[Score], column: str = TOTAL) -> Difference:
    """Compare the means of several evaluations each, which have less noise from sampling than single ones."""
    sides = (later, earlier)
    after, before = ([mean for score in side if (mean := mean_of(score, column)) is not None] for side in sides)
    if not after or not before:
        return Difference(0.0, math.inf)
    change = fmean(after) - fmean(before)
    changes = _changes_by_prompt(later, earlier, column)
    if len(changes) < MIN_PAIRS:
        error_after, error_before = (fmean(_error(score, column) for score in side) for side in sides)
        if not any(after) and error_before:  # The error of rewards that are all 0 assumes a scale of 1.
            error_after = min(error_after, error_before)
        return Difference(change, math.hypot(error_after or error_before, error_before or error_after) or math.inf)
    mean = fmean(changes)
    spread = math.sqrt(sum((each - mean) ** 2 for each in changes) / (len(changes) - 1) / len(changes))
    noise = math.hypot(*(score.details.columns[column].noise / len(side) for side in sides for score in side))
    # Equal differences don't prove that one more prompt would change too.
    return Difference(change, max(spread, noise, abs(change) / (len(changes) + 1)), is_paired=True)


def _changes_by_prompt(later: Sequence[Score], earlier: Sequence[Score], column: str) -> list[float]:
    columns = [score.details.columns.get(column) for score in (*later, *earlier)]
    means = [each.means if each else () for each in columns]
    if len(set(map(len, means))) > 1:
        return []
    rows = (row for row in zip(*means, strict=True) if None not in row)
    return [sum(row[: len(later)]) / len(later) - sum(row[len(later) :]) / len(earlier) for row in rows]


def _error(score: Score, column: str) -> float:
    if column == TOTAL:
        return score.error
    detailed = score.details.columns.get(column)
    return score.function_errors.get(column, detailed.error if detailed else 0.0)
