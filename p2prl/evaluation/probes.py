"""Finds the reward functions whose value for a completion depends on the other completions of its group."""

from collections.abc import Sequence

from msgspec.structs import replace

from p2prl.core.ports import EnvironmentPort
from p2prl.environments.messages import ScoringItem
from p2prl.evaluation.reward_code import score_all
from p2prl.recipe import Recipe

NUM_PROBES = 4  # groups


async def comparing_functions(environment: EnvironmentPort, recipe: Recipe, items: Sequence[ScoringItem]) -> list[str]:
    """Return the functions that value a completion differently among its copies and among other completions."""
    pairs = []
    for item in items[:NUM_PROBES]:
        own = item.completions[0]
        other = next((each.completions[0] for each in items if each.completions[0] != own), own + own)
        groups = [(own, *[rest] * (recipe.sampling.group_size - 1)) for rest in (own, other)]
        pairs.append([replace(item, completions=group, finishes=(), runs=()) for group in groups])
    return await _affected(environment, recipe, pairs)


async def _affected(environment: EnvironmentPort, recipe: Recipe, pairs: Sequence[list[ScoringItem]]) -> list[str]:
    """Return the functions whose value for the first completion differs within a pair, and not by chance."""
    if recipe.has_tools:  # their episodes would have to be played again
        return []
    differing = set[str]()
    noisy = set[str]()
    for pair in pairs:
        scores = await score_all(environment, 2 * pair)
        if any(each.errors[0] for each in scores):
            continue
        for number, name in enumerate(recipe.reward.functions):
            first, second, *again = (each.values[0][number] for each in scores)
            if again != [first, second]:
                noisy.add(name)
            elif first != second:
                differing.add(name)
    return sorted(differing - noisy)
