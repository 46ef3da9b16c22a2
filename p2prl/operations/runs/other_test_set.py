"""`p2prl eval --test DATA`: a recipe's model on rows that the recipe does not name, such as a public benchmark."""

import json
import shlex
from pathlib import Path
from typing import Any

import tomlkit

from p2prl import recipe as recipes
from p2prl.data.prompt_template import has_own_words
from p2prl.errors import ConfigError
from p2prl.operations.document import editable_copy
from p2prl.operations.inputs.data import store_data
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

    The system prompt, the few-shot turns and `extract` are kept, since they define the answer format. So are the reward
    functions, unless `reward` or a grader in `params` replaces them.
    """
    if reward and "grader" in params:
        raise ConfigError("reward functions replace the grader. Leave out --param grader, or --reward")
    recipe, document = editable_copy(recipe_and_text)
    if recipe.has_tools and (reward or "grader" in params):
        raise ConfigError("a recipe's tools and rewards form one bundle. For other rewards, write another recipe")
    file = RewardFile(reward) if reward else None
    has_reward = file is not None or (recipe.has_reward_code and "grader" not in params)
    if "extract" in recipe.environment.params and not has_reward:
        params = {"extract": recipe.environment.params["extract"]} | params
    stored = store_data(home, "", params, reporter, data, has_reward=has_reward, has_reset=recipe.tools.rows_are_tasks)
    trained = str(recipe.environment.params.get("template", ""))
    if "template" not in params and has_own_words(trained) and stored.converted.template != trained:
        assignment = shlex.quote(f"template={json.dumps(trained, ensure_ascii=False)}")
        reporter.warn(
            f"these prompts lack the template that the model was trained with. To apply it: --param {assignment}"
        )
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
