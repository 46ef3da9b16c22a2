"""Score a sample of the demonstrations with the recipe's rewards, since a model also learns wrong replies."""

import itertools
import math
from collections.abc import Sequence
from operator import itemgetter
from statistics import fmean

import msgspec

from p2prl.environments.messages import EncodedDemonstration, ScoringItem
from p2prl.errors import P2prlError
from p2prl.evaluation.ranking import is_penalty
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.founder_code.totals import as_scoring_result
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.text import counted

NUM_SCORED = 16
_VALUE = itemgetter(0)


class Scored(msgspec.Struct, frozen=True):
    row: int  # counted from 1
    reward: float
    detail: str
    by_function: dict[str, float | None]


async def score_sample(
    environment: EnvironmentWithCode,
    encoded: Sequence[EncodedDemonstration],
    indices: dict[int, int],
    reporter: Reporter,
) -> list[Scored]:
    """Score rows from all over the file. `indices` has the prompt for each row."""
    recipe = environment.recipe
    scored = []
    for row in list(indices)[:: max(1, math.ceil(len(indices) / NUM_SCORED))]:
        episode = encoded[row].episode
        assert episode is not None
        try:
            (prompt,) = await environment.prompts([indices[row]])
            parts = episode.parts if recipe.environment.max_turns > 1 else episode.parts[-1:]
            completion = tuple(itertools.chain(*parts))
            item = ScoringItem(prompt.index, prompt.token_ids, (completion,), runs=(tuple(map(len, parts)),))
            if recipe.has_reward_code:
                result = as_scoring_result(await environment.run_reward_code(item), recipe.reward.functions)
            else:
                (result,) = await environment.score_items((item,))
        except P2prlError as error:
            reporter.warn(f"The demonstrations can't be scored: {error}")
            break
        if not result.unscored:
            by_function = result.by_function[0] if result.by_function else {}
            scored.append(Scored(encoded[row].row, result.rewards[0], result.details[0], by_function))
    return scored


def tell_of_scores(recipe: Recipe, scored: Sequence[Scored], reporter: Reporter) -> None:
    """Judge each function by itself, since one that pays for the form can hide that the answers are wrong."""
    if not scored:
        return
    by_function = {
        name: values
        for name in recipe.reward.functions
        if (values := [(value, each) for each in scored if (value := each.by_function.get(name)) is not None])
    }
    means = ", ".join(f"{name} {fmean(value for value, _ in values):.3g}" for name, values in by_function.items())
    total = f"{fmean(each.reward for each in scored):.3g}" + (f" ({means})" if means else "")
    reporter.note(f"The rewards give a sample of {counted(len(scored), 'demonstration')} a mean of {total}.")
    paid = {f" from {name}": values for name, values in by_function.items() if not is_penalty(recipe, name)}
    warnings = [_lowest_text(values, source) for source, values in paid.items() if min(map(_VALUE, values)) <= 0]
    rewards = [each.reward for each in scored]
    if not warnings and (min(rewards) <= 0 or min(rewards) < max(rewards) / 2):
        warnings = [_lowest_text([(each.reward, each) for each in scored], "")]
    for warning in warnings:
        reporter.warn(f"{warning}. The model will learn to answer like that, so check their replies and the rewards.")


def _lowest_text(values: Sequence[tuple[float, Scored]], source: str) -> str:
    lowest, first = min(values, key=_VALUE)
    count = sum(value == lowest for value, _ in values)
    return f"{count} of them got only {lowest:g}{source}, the first in row {first.row} ({first.detail})"
