"""Look at the converted data of a recipe, if it trains on one data set and this home has that."""

from itertools import takewhile
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

from p2prl.data.canonical import CanonicalFile, is_canonical
from p2prl.data.demonstrations import find_file, read_file, task_of
from p2prl.data.prompt_template import Message, with_preamble
from p2prl.data.split import HELD_OUT_FROM
from p2prl.environments.sources.canonical_rows import row_messages
from p2prl.environments.spec import recipe_spec
from p2prl.operations.inputs.data_source import whole_copy
from p2prl.recipe import Recipe, data_folders
from p2prl.runtime.paths import Home

NUM_SAMPLED = 256


class StoredRows(NamedTuple):
    file: CanonicalFile
    params: dict[str, Any]

    def messages(self, index: int) -> list[Message]:
        return row_messages(*self.file.row(index), self.params["template"])


def data_file(home: Home, recipe: Recipe, environment: str) -> Path | None:
    """Return the canonical file that members fetch for one of the recipe's environments, if this home has it."""
    kind, _, name = environment.partition(":")
    folders = data_folders(home.data_folders(recipe.swarm_id)) if kind == "dataset" else ()
    return next(filter(is_canonical, (folder / Path(name).name for folder in folders)), None)


def whole_file(home: Home, recipe: Recipe, environment: str) -> Path | None:
    """Return that file with its withheld columns, where this home has those."""
    shared = data_file(home, recipe, environment)
    return copy if shared and (copy := whole_copy(home, environment)).is_file() else shared


def open_rows(home: Home, recipe: Recipe) -> StoredRows | None:
    params = recipe.environment.params
    if params.get("revision", 1) == 1 or not params.get("template"):
        return None
    path = whole_file(home, recipe, recipe.environment.name)
    return path and StoredRows(CanonicalFile(path), params)


def common_preamble(home: Home, recipe: Recipe) -> tuple[dict[str, str], ...]:
    """Return the system prompt and few-shot turns with which all prompts begin, from the recipe or from its rows."""
    own = recipe_spec(recipe, ()).preamble
    if (rows := open_rows(home, recipe)) is None:
        return own
    count = len(rows.file.split.training)
    indices = {*range(min(count, NUM_SAMPLED)), *range(0, count, 1 + count // NUM_SAMPLED)}
    chats = [with_preamble(own, rows.messages(index))[:-1] for index in indices]
    alike = takewhile(lambda turns: turns.count(turns[0]) == len(turns), zip(*chats, strict=False))
    shared = list(takewhile(lambda turn: turn.keys() == {"role", "content"}, (dict(turns[0]) for turns in alike)))
    while shared and shared[-1]["role"] == "user":
        shared.pop()
    return tuple(shared) or own


def held_out_size(home: Home, recipe: Recipe) -> tuple[int, float] | None:
    """Return the number of test rows, and the mean number of characters in their prompts."""
    if (rows := open_rows(home, recipe)) is None or not (count := len(rows.file.split.evaluation)):
        return None
    preamble = recipe_spec(recipe, ()).preamble
    chats = (
        with_preamble(preamble, rows.messages(HELD_OUT_FROM + row)) for row in range(0, count, 1 + count // NUM_SAMPLED)
    )
    return count, fmean(sum(len(message["content"]) for message in chat) for chat in chats)


def demonstrated_tasks(home: Home, recipe: Recipe) -> frozenset[str]:
    """Return the tasks of a recipe's demonstrations, if this home has them, except those that its test set keeps out."""
    if not recipe.warm_start.hash or not find_file(recipe.warm_start.hash, home.data_folders(recipe.swarm_id)):
        return frozenset()
    rows = read_file(recipe.warm_start.hash, home.data_folders(recipe.swarm_id))
    return frozenset(task for row in rows for task in row.tasks) - held_out_tasks(home, recipe)


def held_out_tasks(home: Home, recipe: Recipe) -> set[str]:
    rows = open_rows(home, recipe)
    return (
        {task_of(rows.messages(HELD_OUT_FROM + row)) for row in range(len(rows.file.split.evaluation))}
        if rows
        else set()
    )
