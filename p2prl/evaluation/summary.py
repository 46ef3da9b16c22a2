"""Turns an evaluation's completions into its score, for a node, `eval` and `recipe try` alike. Pure.

A standard error treats all rows with the same prompt as one sample. If all of n prompts score alike, it is 1 / (n + 1),
times the score if that exceeds 1.

A node repeats an evaluation once if it fails on over a tenth of its completions. The version can't become the best if it
still scores a fifth fewer completions than earlier evaluations did, or loses nine tenths of them.
"""

import math
from collections.abc import Iterable, Sequence
from statistics import fmean, variance

from msgspec.structs import replace

from p2prl.environments.display import DecodedGroup
from p2prl.evaluation.details import MAX_FOLDS, TOTAL, Column, Details
from p2prl.evaluation.results import Score
from p2prl.evaluation.statistics import RewardsByPrompt, estimate


def join_by_prompt(groups: Iterable[DecodedGroup]) -> list[DecodedGroup]:
    """Return one group for each prompt index, in their order, with all completions of that prompt."""
    joined: dict[int, DecodedGroup] = {}
    for group in groups:
        known = joined.get(group.index)
        joined[group.index] = (
            replace(known, answers=known.answers + group.answers) if known and known.answers else group
        )
    return [joined[index] for index in sorted(joined)]


def rewards_by_prompt(groups: Sequence[DecodedGroup], function: str = "") -> RewardsByPrompt:
    """Return the rewards, or one function's values, by the position of their group. Groups without any are left out."""
    columns = (_values(group, function) if function else group.rewards for group in groups)
    return {position: column for position, column in enumerate(columns) if column}


def _values(group: DecodedGroup, function: str) -> list[float]:
    values = (completion.rewards.get(function) for completion in group.answers if completion.is_scored)
    return [value for value in values if value is not None]


def share_unscored(groups: Sequence[DecodedGroup]) -> float:
    """Return the share of completions without a reward. A group without completions has lost all of them."""
    return 1 - fmean(len(group.rewards) / max(1, len(group.answers)) for group in groups)


def score_of(groups: Sequence[DecodedGroup], functions: Sequence[str]) -> Score:
    """Return the means over prompts with their errors. At least one completion must have a reward."""
    joined = join_by_prompt(groups)

    def measure(rewards: RewardsByPrompt) -> tuple[float, Column]:
        prompts = [joined[position].prompt for position in rewards]
        mean, error = estimate([fmean(each) for each in rewards.values()], prompts)
        # The means of a few prompts can agree by chance, more closely than the noise of sampling allows.
        noise = math.sqrt(sum(variance(each) / len(each) for each in rewards.values() if len(each) > 1)) / len(rewards)
        folds: list[list[float]] = [[] for _ in joined[:MAX_FOLDS]]
        for position, values in rewards.items():
            folds[position % MAX_FOLDS].append(fmean(values))
        return mean, Column(tuple(fmean(fold) if fold else None for fold in folds), max(error, noise), noise)

    reward, total = measure(rewards_by_prompt(joined))
    by_function = {name: measure(values) for name in functions if (values := rewards_by_prompt(joined, name))}
    return Score(
        reward=reward,
        error=total.error,
        unscored=share_unscored(groups),
        functions={name: mean for name, (mean, _) in by_function.items()},
        function_errors={name: column.error for name, (_, column) in by_function.items()},
        details=Details({TOTAL: total} | {name: column for name, (_, column) in by_function.items()}),
    )


def flat_function_warnings(
    groups: Sequence[DecodedGroup], functions: Sequence[str], *, is_greedy: bool = False
) -> list[str]:
    """Name each reward function that tells no two completions of a prompt apart."""
    warnings = []
    for name in functions:
        by_group = [{each.rewards.get(name) for each in group.answers if each.is_scored} for group in groups]
        values = set[float | None]().union(*by_group)
        if len(values) == 1:
            (value,) = values
            fact = f"gave every completion {'None' if value is None else f'{value:g}'}"
        elif not is_greedy and all(len(each) <= 1 for each in by_group):
            fact = "gave all completions of a prompt the same value"
        else:
            continue
        warnings.append(
            f"{name} never varies: it {fact}. If that is unexpected, read some with `p2prl generate RECIPE`"
        )
    return warnings
