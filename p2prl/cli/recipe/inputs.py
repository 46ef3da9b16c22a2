"""The inputs of a new recipe, checked one by one: its file, the model's source, the task."""

import os
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from p2prl.cli.options import home_of
from p2prl.cli.recipe.env import ask_inspector
from p2prl.errors import ConfigError, P2prlError

if TYPE_CHECKING:
    from p2prl.cli.recipe.reward import RewardFile
    from p2prl.environments.messages import Ready
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home

FOR_HUB = "smollm2-chain-sum"  # this and the next three are shipped recipes that new ones start from
FOR_BUILTIN = "addition"
LARGE = "qwen-five-tasks"
SMALL = "school-maths"
NUM_READ = 4  # prompts that a check encodes for the model


def check_free(path: Path) -> None:
    if path.exists() or path.is_symlink():
        raise ConfigError(f"{path} exists already. Remove it, or choose another file with --out")


def check_source(source: str) -> None:
    if not source.isprintable():  # a child process could not even be given a null character
        raise ConfigError(f"the model source {source!r} holds control characters. Correct it")


class Task(NamedTuple):
    """The sections of a new recipe that say what it learns. `is_data`: the prompts come from a data set."""

    environment: dict[str, Any]
    reward: "RewardFile | None" = None
    is_data: bool = False
    is_chat: bool = False


def make_task(
    ctx: click.Context,
    name: str,
    params: dict[str, Any],
    *,
    test: str = "",
    reward: "RewardFile | None" = None,
    num_shots: int = 0,
) -> Task:
    """Return the task for an environment's name, or for a data set, which is converted."""
    from p2prl.cli.recipe.data import store_data
    from p2prl.environments.data.files import is_dataset_source
    from p2prl.environments.data.rows import find_data
    from p2prl.recipe import data_folders

    home = home_of(ctx)
    # Graders of revision 1 read a data file as it is. Later ones need it converted.
    if name.startswith("dataset:") and params.get("revision") != 1:
        file = name.removeprefix("dataset:")
        name = os.path.abspath(file if os.path.exists(file) else find_data(file, data_folders((home.datasets,))))
    elif name.endswith(".py"):
        raise ConfigError(f"{name} is Python: name your prompts with --env, and reward functions with --reward {name}")
    # An environment wins over a folder of the same name.
    if not is_dataset_source(name) or (name.isidentifier() and _is_environment(name)):
        if test or num_shots:
            raise ConfigError("--test and --shots belong to a data set. Name one with --env FILE")
        if reward is not None:
            reward.check_columns(("answer",))
        return Task(environment=task_section(ctx, name, params), reward=reward)
    if reward is not None and "grader" in params:
        raise ConfigError("reward functions replace the grader. Leave out --param grader, or --reward")
    stored = store_data(home, name, params, test, has_reward=reward is not None, num_shots=num_shots)
    if reward is not None:
        reward.check_columns(stored.converted.columns)
        if stored.converted.test_columns:
            reward.check_columns(sorted(stored.converted.test_columns), "the test set")
    section = task_section(ctx, stored.name, stored.params)
    if stored.converted.examples:
        section["examples"] = stored.converted.examples
    return Task(environment=section, reward=reward, is_data=True, is_chat=stored.converted.is_chat)


def _is_environment(name: str) -> bool:
    from p2prl.environments.registry import full_name

    try:
        return bool(full_name(name))
    except ConfigError:
        return False


def task_section(ctx: click.Context, name: str, params: dict[str, Any]) -> dict[str, Any]:
    """Return the recipe's section for an environment: its full name, its version, a data file's hash."""
    from p2prl.environments import inspection
    from p2prl.environments.spec import Member, Spec
    from p2prl.recipe import data_folders

    if params.get("grader") == "math":  # otherwise a copy of the question can earn 1
        params = {"same_form": True, "no_copy": True} | params
    spec = Spec((Member(name, params=params),), folders=tuple(map(str, data_folders((home_of(ctx).datasets,)))))
    shown = ask_inspector(ctx, inspection.ShowQuestion(spec, 1), inspection.ShowReply)
    section: dict[str, Any] = {"name": shown.name}
    if not shown.version.startswith("p2prl=="):
        section["version"] = shown.version
    if shown.data_hash:
        params = params | {"hash": shown.data_hash}
    # Revision 2 doesn't extract answers from a model's reasoning.
    if shown.name.startswith("reasoning_gym:") and "extract" in params:
        params = {"revision": 2} | params
    if shown.unsafe:  # its prompts differ between Python versions
        section["same_python"] = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return section | ({"params": params} if params else {})


async def check_prompts(recipe: "Recipe", home: "Home") -> "tuple[Ready, tuple[str, ...]]":
    """Encode some prompts for the model, as a node does. Raises ConfigError when the model can't read them.

    Returns the environment process's start-up message, and warnings about prompts that are too long.
    """
    from p2prl.environments.client import EnvironmentClient
    from p2prl.models.shape import find_shape
    from p2prl.runtime.children import open_log

    home.create()
    with open_log(home) as log:
        environment = EnvironmentClient(recipe, home, log)
        try:
            ready = await environment.start()
            await environment.prompts(range(min(NUM_READ, ready.num_prompts or NUM_READ)))
            context = find_shape(recipe.model.source, home.models).max_positions
            return ready, (await environment.preview(context, recipe.max_completion_tokens)).too_long
        except P2prlError as error:
            raise ConfigError(f"the model can't read the prompts of this environment: {error}") from error
        finally:
            await environment.stop()
