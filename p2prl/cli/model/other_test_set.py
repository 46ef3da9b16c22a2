"""`p2prl eval --test DATA`: a recipe's model on rows that the recipe does not name, such as a public benchmark."""

from pathlib import Path
from typing import Any

import click
import tomlkit

from p2prl import recipe as recipes
from p2prl.cli.options import home_of
from p2prl.cli.recipe.data import store_data
from p2prl.cli.recipe.new import editable_copy
from p2prl.cli.recipe.reward import RewardFile
from p2prl.errors import ConfigError
from p2prl.runtime.releases import later_of


def with_test_set(
    ctx: click.Context,
    recipe_and_text: tuple[recipes.Recipe, str],
    data: str,
    reward: str | None,
    params: dict[str, Any],
) -> recipes.Recipe:
    """Return the recipe with `data` as its test set, for local use.

    The system prompt, the few-shot turns and `extract` are kept, since they define the answer format. So are the reward
    functions, unless `reward` or a grader in `params` replaces them.
    """
    if reward and "grader" in params:
        raise ConfigError("reward functions replace the grader. Leave out --param grader, or --reward")
    home = home_of(ctx)
    recipe, document = editable_copy(recipe_and_text)
    file = RewardFile(reward) if reward else None
    has_reward = file is not None or (recipe.has_reward_code and "grader" not in params)
    if "extract" in recipe.environment.params and not has_reward:
        params = {"extract": recipe.environment.params["extract"]} | params
    stored = store_data(home, "", params, data, has_reward=has_reward)
    values = document.unwrap()
    kept = {key: value for key, value in values["environment"].items() if key in ("system", "examples")}
    values["environment"] = {"name": stored.name, "params": stored.params, **kept}
    values["needs"] = later_of(values.get("needs", ""), "0.3.0")  # the oldest p2prl release that can run it
    values.pop("eval", None)
    if file is not None:
        file.check_columns(stored.converted.columns)
        values["reward"] = file.section(home, Path.cwd(), stored.converted.is_chat)
    elif not has_reward:
        values.pop("reward", None)
    changed = recipes.parse(tomlkit.dumps(values), f"{recipe.name} with {data}")
    # Keep the original's swarm id (a cached hash of the recipe), since files from peers are stored under it.
    vars(changed)["swarm_id"] = recipe.swarm_id
    return changed
