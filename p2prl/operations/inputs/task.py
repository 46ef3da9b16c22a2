"""The sections of a recipe that say what it learns, from an environment's name or a data set."""

import os
import shlex
import sys
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.data.files import is_dataset_source
from p2prl.data.gallery import ImageRules
from p2prl.data.rows import find_data
from p2prl.environments import inspection
from p2prl.environments.registry import full_name
from p2prl.environments.spec import Member, Spec
from p2prl.errors import ConfigError
from p2prl.founder_code.lookups import looked_up_columns
from p2prl.operations.inputs.data import store_data
from p2prl.operations.inputs.data_source import DataSource, absolute, file_states, remember
from p2prl.operations.inputs.reward_file import RewardFile
from p2prl.operations.inspector import ask_inspector
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe, data_folders
from p2prl.recipe.sections import ToolsSection
from p2prl.recipe.values import checked_param
from p2prl.runtime.paths import Home


class Task(NamedTuple):
    """The sections of a new recipe that say what it learns. `is_data`: the prompts come from a data set."""

    environment: dict[str, Any]
    reward: RewardFile | None = None
    is_data: bool = False
    is_chat: bool = False


def make_task(
    home: Home,
    name: str,
    params: dict[str, Any],
    reporter: Reporter,
    *,
    test: str = "",
    reward: RewardFile | None = None,
    num_shots: int = 0,
    tools: ToolsSection = ToolsSection(),
    earlier: Path | None = None,
    demonstrated: frozenset[str] = frozenset(),
    images: ImageRules = ImageRules(),
) -> Task:
    """Return the task for an environment's name, or for a data set, which is converted."""
    params = checked_params(params)
    if name.startswith("dataset:"):
        file = name.removeprefix("dataset:")
        name = os.path.abspath(file if os.path.exists(file) else find_data(file, data_folders((home.datasets,))))
    elif name.endswith(".py") or ".py:" in name:
        raise ConfigError(
            f"{name} is Python: name your prompts with --data, a class with --environment-factory, and reward functions with "
            f"--reward {shlex.quote(name)}"
        )
    if not _is_data_source(name):
        if test or num_shots:
            raise ConfigError("--test and --shots belong to a data set. Name one with --data FILE")
        if reward is not None:
            reward.check_columns(("answer",))
        return Task(environment=task_section(home, name, params), reward=reward)
    if reward is not None and "grader" in params:
        raise ConfigError("reward functions replace the grader. Leave out --param grader, or --reward")
    stored = store_data(
        home,
        name,
        params,
        reporter,
        test,
        has_reward=reward is not None,
        num_shots=num_shots,
        has_reset=tools.rows_are_tasks,
        earlier=earlier,
        demonstrated=demonstrated,
        images=images,
        code_words=None if reward is None else looked_up_columns(reward.bundle.files, reward.weights, tools),
    )
    if reward is not None:
        reward.check_columns(stored.converted.columns)
        if stored.converted.test_columns:
            reward.check_columns(sorted(stored.converted.test_columns), "the test set")
    section = task_section(home, stored.name, stored.params)
    source = DataSource(
        train=absolute(name),
        test=absolute(test),
        num_shots=num_shots,
        params=params,
        written=section["params"],
        notes=tuple(stored.converted.notes),
        files=file_states(absolute(name), absolute(test)),
    )
    remember(home, section["name"], source)
    if stored.converted.examples:
        section["examples"] = stored.converted.examples
    return Task(environment=section, reward=reward, is_data=True, is_chat=stored.converted.is_chat)


def kept_keys(recipe: Recipe) -> tuple[str, ...]:
    """Return the keys of [environment] that stay when the recipe gets other data."""
    return ("system", "examples", *(("max_turns", "max_given_tokens") if recipe.has_tools else ()))


def names_data(name: str) -> bool:
    """Whether the value of --data is a data set."""
    return name.startswith("dataset:") or _is_data_source(name)


def _is_data_source(name: str) -> bool:
    """An environment wins over a folder of the same name."""
    return is_dataset_source(name) and not (name.isidentifier() and _is_environment(name))


def _is_environment(name: str) -> bool:
    try:
        return bool(full_name(name))
    except ConfigError:
        return False


def task_section(home: Home, name: str, params: dict[str, Any]) -> dict[str, Any]:
    """Return the recipe's section for an environment: its full name, its version, a data file's hash."""
    if params.get("grader") == "math":  # otherwise a copy of the question can earn 1
        params = {"same_form": True, "no_copy": True} | params
    spec = Spec((Member(name, params=params),), folders=tuple(map(str, data_folders((home.datasets,)))))
    shown = ask_inspector(home, inspection.ShowQuestion(spec, 1), inspection.ShowReply)
    section: dict[str, Any] = {"name": shown.name}
    if not shown.version.startswith("p2prl=="):
        section["version"] = shown.version
    if shown.data_hash:
        params = params | {"hash": shown.data_hash}
    if shown.unsafe:  # its prompts differ between Python versions
        section["same_python"] = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return section | ({"params": params} if params else {})


def checked_params(params: dict[str, Any]) -> dict[str, Any]:
    """Refuse values that no recipe can hold. JSON would turn NaN and infinity into null."""
    try:
        return checked_param(params)
    except ValueError as error:
        raise ConfigError(f"a parameter is not usable: {error}; correct it") from None
