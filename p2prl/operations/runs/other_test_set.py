"""`p2prl eval --test DATA`: a recipe's model on rows that the recipe does not name, such as a public benchmark."""

from functools import partial
from pathlib import Path
from typing import Any

import tomlkit

from p2prl import recipe as recipes
from p2prl.data.prompt_template import fields, has_own_words
from p2prl.errors import ConfigError
from p2prl.operations.document import editable_copy
from p2prl.operations.inputs.data import store_data
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.images import rules_of_run
from p2prl.operations.inputs.reward_file import RewardFile
from p2prl.operations.inputs.task import kept_keys
from p2prl.operations.reporter import Reporter
from p2prl.runtime.paths import Home


def with_test_set(
    home: Home,
    recipe_and_text: tuple[recipes.Recipe, str],
    data: str,
    reward: str | None,
    params: dict[str, Any],
    reporter: Reporter,
) -> recipes.Recipe:
    """Return the recipe with `data` as its test set, for local use.

    Only the rows change. The template, the grader and the reward functions stay, unless `params` or `reward` replace them.
    """
    if reward and "grader" in params:
        raise ConfigError("reward functions replace the grader. Leave out --param grader, or --reward")
    recipe, document = editable_copy(recipe_and_text)
    if recipe.has_tools and (reward or "grader" in params):
        raise ConfigError("a recipe's tools and rewards form one bundle. For other rewards, write another recipe")
    file = RewardFile(reward) if reward else None
    has_reward = file is not None or (recipe.has_reward_code and "grader" not in params)
    params = _task_params(home, recipe, keeps_grader=not has_reward and "grader" not in params) | params
    images = rules_of_run(home, recipe)
    convert = partial(store_data, home, "", reporter=reporter, test=data, has_reward=has_reward, images=images)
    template = str(recipe.environment.params.get("template", ""))
    has_reset = recipe.tools.rows_are_tasks
    try:
        stored = convert(params={"template": template} | params, has_reset=has_reset)
    except ConfigError as error:
        if "template" in params or not template:
            raise
        if has_own_words(template) or len(fields(template)) > 1:
            raise ConfigError(
                f"{error}. The recipe's task applies; to change it, give --param template or grader"
            ) from None
        stored = convert(params=params, has_reset=has_reset)  # A bare question may have any name.
    values = document.unwrap()
    kept = {key: value for key, value in values["environment"].items() if key in kept_keys(recipe)}
    values["environment"] = {"name": stored.name, "params": stored.params, **kept}
    values["eval"] = {"best_by": recipe.eval.best_by} if has_reward and file is None else {}
    if stored.converted.is_chat:  # messages always need the chat template
        values["model"].pop("text_prompts", None)
    if file is not None:
        file.check_columns(stored.converted.columns)
        values["reward"] = file.section(home, Path.cwd(), stored.converted.is_chat, reporter)
    elif not has_reward:
        values.pop("reward", None)
    changed = recipes.parse(tomlkit.dumps(values), f"{recipe.name} with {data}")
    # Keep the original's swarm id (a cached hash of the recipe), since files from peers are stored under it.
    vars(changed)["swarm_id"] = recipe.swarm_id
    return changed


def _task_params(home: Home, recipe: recipes.Recipe, *, keeps_grader: bool) -> dict[str, Any]:
    """Return the parameters, apart from the template, by which the recipe reads and grades rows of any file."""
    environment = recipe.environment
    if not environment.name.startswith("dataset:"):
        return {key: value for key, value in environment.params.items() if key == "extract"}
    source = recall(home, environment.name)
    params = (source.chosen_params(environment) if source else {}) | environment.params
    for_any_grader = ("answer", "numbering", "images", "extract")
    not_for_rows = ("hash", "revision", "template", "sheet", "columns")
    return {
        key: value
        for key, value in params.items()
        if key in for_any_grader or (keeps_grader and key not in not_for_rows)
    }
