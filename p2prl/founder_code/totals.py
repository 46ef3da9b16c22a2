"""Combine the values of several reward functions into one reward for each completion. Pure."""

from collections.abc import Collection, Sequence
from statistics import fmean

import msgspec

from p2prl.environments.messages import ScoringResult

ABSTAINED = "every reward function returned None or NaN"
MAX_DETAIL_CHARACTERS = 256
Values = tuple[float | None, ...]  # of one completion, by function


class GroupScores(msgspec.Struct, frozen=True):
    """The rewards of a group's completions. `errors[c]` says why completion `c` has no reward of its own, or is ""."""

    totals: tuple[float, ...]
    values: tuple[Values, ...]
    errors: tuple[str, ...]
    warning: str = ""  # a sign that the rewards are wrong, although no function failed
    queued_s: float = 0.0  # how long the group waited for a process

    @property
    def is_unscored(self) -> bool:
        return all(self.errors)

    @property
    def failure(self) -> str:
        """The first error of a function. Returning None or NaN doesn't count as one."""
        return next((error for error in self.errors if error not in ("", ABSTAINED)), "")


def combine(
    values: Sequence[Values], errors: Sequence[str], weights: Sequence[float], failed: Collection[int] = ()
) -> GroupScores:
    """Sum each completion's values by weight, leaving out None as TRL does.

    A completion on which a function failed, or all abstained, gets the mean of the others, and so no advantage.
    An episode whose agent `failed` gets the lowest reward of all, whatever the other functions pay for it.
    """
    reasons = [error or (ABSTAINED if set(row) <= {None} else "") for row, error in zip(values, errors, strict=True)]
    sums = [sum(weight * (value or 0.0) for weight, value in zip(weights, row, strict=True)) for row in values]
    lowest = min((total for total, reason in zip(sums, reasons, strict=True) if not reason), default=0.0)
    sums = [lowest if number in failed else total for number, total in enumerate(sums)]
    scored = [total for total, reason in zip(sums, reasons, strict=True) if not reason]
    neutral = fmean(scored) if len(set(scored)) > 1 else next(iter(scored), 0.0)  # equal rewards stay exactly equal
    return GroupScores(
        totals=tuple(
            neutral if reasons[number] and number not in failed else total for number, total in enumerate(sums)
        ),
        values=tuple(values),
        errors=tuple(reason[:MAX_DETAIL_CHARACTERS] for reason in reasons),
    )


def unscored(count: int, num_functions: int, why: str) -> GroupScores:
    return combine([(None,) * num_functions] * count, [why] * count, [1.0] * num_functions)


def detail(functions: Sequence[str], values: Values, error: str) -> str:
    """Return the text beside a completion's reward: "correct 1, tidy 0.5"."""
    parts = (
        f"{name} {'-' if value is None else f'{value:.4g}'}" for name, value in zip(functions, values, strict=True)
    )
    return (f"not scored: {error}" if error else ", ".join(parts))[:MAX_DETAIL_CHARACTERS]


def as_scoring_result(scores: GroupScores, functions: Sequence[str]) -> ScoringResult:
    return ScoringResult(
        prompt_ok=True,
        rewards=scores.totals,
        details=tuple(detail(functions, *pair) for pair in zip(scores.values, scores.errors, strict=True)),
        by_function=tuple(dict(zip(functions, values, strict=True)) for values in scores.values),
        unscored=tuple(index for index, error in enumerate(scores.errors) if error),
    )
