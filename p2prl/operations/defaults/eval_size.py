"""Spread a new recipe's evaluations over as many prompts as a tenth of its work pays for.

Work is estimated in tokens of a forward pass. A group shares its prompt, so long prompts allow fewer of them.
"""

from collections.abc import Collection

from tomlkit import TOMLDocument

from p2prl.evaluation.conditions import EVAL_COMPLETIONS, whole_groups
from p2prl.evaluation.independence import scores_one_by_one
from p2prl.founder_code.consent import stored_bundle
from p2prl.operations.document import recipe_of, set_values
from p2prl.operations.inputs.stored_rows import held_out_size
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.recipe.presets import OWN_DATA_EVAL
from p2prl.runtime.paths import Home

SIZE_KEYS = frozenset({"eval.prompts", "eval.completions"})
MAX_SHARE = 0.1
TRAINING_COST = 3
DECODING_COST = 3
USED_ROOM = 0.25  # Completions are taken to have this share of `max_new_tokens`.
CHARACTERS_PER_TOKEN = 4
USUAL_PROMPT_CHARACTERS = 256
MIN_PROMPTS = OWN_DATA_EVAL["prompts"]


def spread_evaluations(home: Home, document: TOMLDocument, given: Collection[str]) -> None:
    recipe = recipe_of(document, "the recipe")
    if not recipe.defaults.spreads_evaluations or SIZE_KEYS.intersection(given):
        return
    if not _allows_single_completions(home, recipe):
        return
    if recipe.model.source.startswith("builtin:") and recipe.environment.name == "addition":
        return  # The demo's task keeps the demo's evaluations.
    num_rows, characters = held_out_size(home, recipe) or (None, USUAL_PROMPT_CHARACTERS)
    prompts, completions = affordable_size(recipe, num_rows, characters / CHARACTERS_PER_TOKEN)
    if "eval.every" not in given or prompts > recipe.eval.prompts:
        set_values(document, {"eval.prompts": prompts, "eval.completions": completions})


def affordable_size(recipe: Recipe, num_rows: int | None, prompt_tokens: float) -> tuple[int, int]:
    """Return the prompts and the completions for each, which together are no more than the recipe has now."""
    section = recipe.eval
    tokens = max(1.0, USED_ROOM * recipe.sampling.max_new_tokens)
    group = prompt_tokens * (1 + TRAINING_COST) + recipe.sampling.group_size * tokens * (DECODING_COST + TRAINING_COST)
    num_passes = 1 + len(section.sets) + (section.average > 1)
    budget = section.every * recipe.learner.groups_per_step * group * MAX_SHARE / (1 - MAX_SHARE) / num_passes
    most = section.prompts * whole_groups(recipe, EVAL_COMPLETIONS)[1]
    affordable = int(budget / (prompt_tokens + DECODING_COST * tokens))
    prompts = max(MIN_PROMPTS, min(most, affordable, num_rows or most, 4096))
    completions = min(most // prompts, int((budget / prompts - prompt_tokens) / (DECODING_COST * tokens)))
    return prompts, max(1, min(completions, recipe.sampling.group_size))


def recheck_reward_code(
    home: Home, document: TOMLDocument, origin: Recipe, given: Collection[str], reporter: Reporter
) -> None:
    """Go back to whole groups if a copy or a successor has new code that may need them."""
    recipe = recipe_of(document, "the recipe")
    is_inherited = recipe.eval.completions == origin.eval.completions > 0 and "eval.completions" not in given
    is_new = (recipe.reward.hash, recipe.reward.functions) != (origin.reward.hash, origin.reward.functions)
    if is_inherited and is_new and not _allows_single_completions(home, recipe):
        prompts = recipe.eval.prompts if "eval.prompts" in given else min(recipe.eval.prompts, MIN_PROMPTS)
        set_values(document, {"eval.completions": 0, "eval.prompts": prompts})
        reporter.note(f"The new code may compare completions, so evaluations take whole groups, for {prompts} prompts.")


def _allows_single_completions(home: Home, recipe: Recipe) -> bool:
    if not recipe.has_reward_code:
        return True
    bundle = None if recipe.has_tools else stored_bundle(recipe, home)
    return bundle is not None and scores_one_by_one(bundle.files[bundle.entry], recipe.reward.functions)
