"""Spread a new recipe's evaluations over as many prompts as a tenth of its work pays for.

Work is estimated in tokens of a forward pass. A group shares its prompt, so long prompts allow fewer of them.
"""

from p2prl.evaluation.conditions import EVAL_COMPLETIONS, whole_groups
from p2prl.recipe import Recipe
from p2prl.recipe.presets import OWN_DATA_EVAL

MAX_SHARE = 0.1
TRAINING_COST = 3
DECODING_COST = 3
USED_ROOM = 0.25  # Completions are taken to have this share of `max_new_tokens`.
CHARACTERS_PER_TOKEN = 4
USUAL_PROMPT_CHARACTERS = 256
MIN_PROMPTS = OWN_DATA_EVAL["prompts"]


def affordable_size(recipe: Recipe, held_out: tuple[int, float] | None) -> tuple[int, int]:
    """Return the prompts and the completions for each, which together are no more than the recipe has now.

    `held_out` has the number of test rows and the mean number of characters in their prompts, if those are known.
    """
    num_rows, characters = held_out or (None, USUAL_PROMPT_CHARACTERS)
    prompt_tokens = characters / CHARACTERS_PER_TOKEN
    section = recipe.eval
    tokens = max(1.0, USED_ROOM * recipe.sampling.max_new_tokens)
    group = prompt_tokens * (1 + TRAINING_COST) + recipe.sampling.group_size * tokens * (DECODING_COST + TRAINING_COST)
    num_passes = 1 + len(section.sets)
    budget = section.every * recipe.learner.groups_per_step * group * MAX_SHARE / (1 - MAX_SHARE) / num_passes
    most = section.prompts * whole_groups(recipe, EVAL_COMPLETIONS)[1]
    affordable = int(budget / (prompt_tokens + DECODING_COST * tokens))
    prompts = max(MIN_PROMPTS, min(most, affordable, num_rows or most, 4096))
    completions = min(most // prompts, int((budget / prompts - prompt_tokens) / (DECODING_COST * tokens)))
    return prompts, max(1, min(completions, recipe.sampling.group_size))
