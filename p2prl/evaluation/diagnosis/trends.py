"""Tells a fall or a rise from noise. Pure.

A running node compares each new value with the luckiest earlier one, thousands of times. So the limits lie far above the
usual two standard errors. `tests/drawn_runs.py` measures how often they are passed by chance.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import accumulate, pairwise, takewhile
from statistics import fmean
from typing import NamedTuple

from p2prl.evaluation.diagnosis.facts import Step
from p2prl.evaluation.paired import Difference, mean_of, pooled_difference
from p2prl.evaluation.results import Score

SCORE_WINDOWS = (1, 2, 4)
STEP_WINDOWS = (4, 16, 48)
FIRST_ERRORS = 2.75
ERRORS_PER_DOUBLING = 0.5
UNPAIRED_ERRORS = 3.0  # Such an error includes the choice of prompts, so it overstates the noise.
TRAINING_ERRORS = 6.0
SMALL_SHARE = 0.05


class Fall(NamedTuple):
    """A measure was `before` at `peak_step`. Since `first_step` it has been nearer to `after`."""

    peak_step: int
    first_step: int
    before: float
    after: float
    error: float

    @property
    def size(self) -> float:
        return abs(self.after - self.before)

    def __str__(self) -> str:
        return (
            f"from {self.before:.3g} at version {self.peak_step} to {self.after:.3g} "
            f"(a change of {self.after - self.before:+.2g} +- {self.error:.2g})"
        )


def score_fall(scores: Mapping[int, Score], column: str, sign: int = 1) -> Fall | None:
    """Find whether the newest held-out scores lie clearly below earlier ones. With a `sign` of -1, higher is worse."""
    means = {step: sign * mean for step, score in scores.items() if (mean := mean_of(score, column)) is not None}
    steps = list(means)
    values = list(means.values())
    for width in (width for width in SCORE_WINDOWS if width < len(steps)):
        peak = _highest_window(values[:-width], width)
        before = fmean(values[peak])
        after = fmean(values[-width:])
        if after >= before or values[-1] > (before + after) / 2:
            continue
        earlier = [scores[step] for step in steps[peak]]
        found = pooled_difference([scores[step] for step in steps[-width:]], earlier, column)
        limit = FIRST_ERRORS + ERRORS_PER_DOUBLING * math.log2(max(1.0, len(steps) / 3))
        limit = limit if found.is_paired else UNPAIRED_ERRORS
        if before - after > max(limit * found.error, SMALL_SHARE * _scale(earlier[0], column, before)):
            first = steps[_onset(values, peak.stop, (before + after) / 2)]
            return Fall(max(steps[peak], key=means.__getitem__), first, sign * before, sign * after, found.error)
    return None


def _scale(score: Score, column: str, mean: float) -> float:
    """A reward may have an offset, so its size counts only up to its range over the prompts."""
    detailed = score.details.columns.get(column)
    means = [each for each in detailed.means if each is not None] if detailed else []
    return min(abs(mean), max(means) - min(means) or math.inf) if means else 0.0


def training_fall(steps: Sequence[Step], name: str, is_large: Callable[[Fall], bool], sign: int = 1) -> Fall | None:
    """Find whether a metric of the newest steps lies far below that of earlier ones."""
    steps = [step for step in steps if name in step.metrics]
    values = [sign * step.metrics[name] for step in steps]
    for width in (width for width in STEP_WINDOWS if 2 * width <= len(steps)):
        recent = slice(-width, None)
        after = fmean(values[recent])
        # A rate that is far too high leaves only the first steps intact.
        peaks = (_highest_window(values[:-width], 16), slice(0, 4), slice(0, 1))
        for peak in sorted(peaks, key=lambda peak: -fmean(values[peak])):
            before = fmean(values[peak])
            middle = (before + after) / 2
            fall = Fall(steps[peak][0].number - 1, 0, sign * before, sign * after, 0.0)
            if after >= before or fmean(values[-STEP_WINDOWS[0] :]) > middle or not is_large(fall):
                continue
            noise = max(_noise(steps, name), _noise(steps[recent], name))
            error = noise * math.hypot(_error_share(steps[peak]), _error_share(steps[recent]))
            if fall.size > TRAINING_ERRORS * error:
                return fall._replace(first_step=steps[_onset(values, peak.start + 1, middle)].number, error=error)
    return None


def ends(steps: Sequence[Step]) -> tuple[Sequence[Step], Sequence[Step]]:
    """Return the first and the last quarter of some steps."""
    width = max(1, len(steps) // 4)
    return steps[:width], steps[-width:]


def training_change(steps: Sequence[Step], since: int = 0, name: str = "reward") -> Difference:
    """Return how a metric differs between the `ends` of the steps after `since`."""
    steps = [step for step in steps if step.number > since and name in step.metrics]
    if len(steps) < STEP_WINDOWS[0]:
        return Difference(0.0, math.inf)
    first, last = ends(steps)
    error = _noise(steps, name) * math.hypot(_error_share(first), _error_share(last))
    return Difference(mean(last, name) - mean(first, name), error)


def mean(steps: Sequence[Step], name: str) -> float:
    return fmean([step.get(name) for step in steps] or [0.0])


def first_above(steps: Sequence[Step], value: Callable[[Step], float], limit: float) -> int:
    """Return the step since which a value has mostly been above a limit."""
    return steps[_onset([-value(step) for step in steps], 0, -limit)].number


def streak(scores: Mapping[int, Score], holds: Callable[[Score], bool]) -> list[int]:
    """Return the steps of the last scores in a row for which something holds."""
    return list(takewhile(lambda step: holds(scores[step]), reversed(list(scores))))[::-1]


def _highest_window(values: Sequence[float], width: int) -> slice:
    width = min(width, len(values))
    sums = [0.0, *accumulate(values)]
    totals = [later - earlier for earlier, later in zip(sums, sums[width:], strict=False)]
    first = totals.index(max(totals))
    return slice(first, first + width)


def _onset(values: Sequence[float], first: int, limit: float) -> int:
    """Return the position that best parts the values from `first` on into those above a limit and those below."""
    sums = [0.0, *accumulate(value - limit for value in values[first:-1])]
    return first + sums.index(max(sums))


def _noise(steps: Sequence[Step], name: str) -> float:
    """Return the standard deviation of one group. Differences of neighbours hardly depend on a trend."""
    squares = [
        (later.get(name) - earlier.get(name)) ** 2 / (1 / later.num_groups + 1 / earlier.num_groups)
        for earlier, later in pairwise(steps)
    ]
    return math.sqrt(fmean(squares))


def _error_share(steps: Sequence[Step]) -> float:
    return math.sqrt(sum(1 / step.num_groups for step in steps)) / len(steps)
