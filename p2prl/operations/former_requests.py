"""Find the run that a request began under an earlier release, whose stored request has another hash or does not exist.

0.9.0 hashed a request with its converted data and demonstrations, which today's conversion may write in another way. So each
run of the request's name is asked whether it has the same options, model and code, and then whether it has the same rows.
"""

import contextlib
import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2prl import recipe as recipes
from p2prl.core.runs import Run, stored_recipes
from p2prl.data import canonical, demonstrations
from p2prl.data.rows import find_data
from p2prl.errors import ConfigError
from p2prl.operations.defaults.draft import values_of
from p2prl.operations.document import Settings
from p2prl.operations.inputs.data_source import whole_copy
from p2prl.operations.inputs.demonstrations import COLUMN_PREFIX
from p2prl.operations.origin import Origin
from p2prl.operations.recipe_request import RecipeRequest
from p2prl.operations.request_hash import (
    MODEL_AND_CODE,
    contents_of,
    hash_options,
    hash_request,
    hash_value,
    written_before,
)
from p2prl.recipe import Recipe, data_folders
from p2prl.recipe.outdated import FORMER_STARTERS
from p2prl.runtime.paths import Home

HASHED: dict[str, Any] = MODEL_AND_CODE | {  # by 0.9.0
    "revision": True,
    "environment": {"name", "version", "params", "mix", "system", "examples"},
    "reward": True,
    "warm_start": {"hash"},
}
SAME_TASK = ("attempt", "model.hash", "environment.system", "reward.hash", "reward.functions")


def former_run(home: Home, request: RecipeRequest, origin: Origin, draft: Recipe, given: Settings) -> Run | None:
    """`draft` is the recipe that the request gives today, with the `given` values."""
    runs = _first_recipes(home, request)
    for run in sorted(runs, key=lambda run: run.recipe.warm_start.hash != draft.warm_start.hash):
        stored = _stored_as(home, request, origin, draft, run.recipe)
        has_origins_task = stored and request.environment is None and request.demonstrations is None
        is_candidate = bool(stored) or _has_values(run.recipe, draft, given)
        # Releases before 0.9.0 may have drawn another test set from the same rows.
        by_side = bool(stored or request.test)
        is_column = (request.demonstrations or "").startswith(COLUMN_PREFIX)
        if has_origins_task or (
            is_candidate and _has_same_inputs(home, run.recipe, draft, by_side=by_side, is_column=is_column)
        ):
            if stored and not request.is_draft:  # Today's hash takes its place, and notices every edit of the inputs.
                with contextlib.suppress(OSError):
                    (home.requests / stored).rename(home.requests / hash_request(home, request, origin, draft))
            return run
    return None


def _first_recipes(home: Home, request: RecipeRequest) -> Iterator[Run]:
    runs = stored_recipes(home)
    with contextlib.suppress(ConfigError):
        runs += [Run(*recipes.find(str(request.replaces)))] if request.replaces else []
    return (run for run in runs if run.recipe.name == request.name and not run.recipe.is_successor)


def _stored_as(home: Home, request: RecipeRequest, origin: Origin, draft: Recipe, earlier: Recipe) -> str:
    """Return the hash under which 0.9.0 noted `earlier` for these options, this model and this code; or ""."""
    as_then = draft.model_copy(update={"environment": earlier.environment, "warm_start": earlier.warm_start})
    origin_id = FORMER_STARTERS.get(origin.shipped, origin.run.recipe.swarm_id.hex())
    # 0.9.0 guessed the encoding, and took `invite_only = false`. A script that has followed the changelog differs in both.
    params = {key: value for key, value in request.params.items() if key != "encoding"}
    settings = {**request.settings, **({"invite_only": False} if earlier.is_open_to_all else {})}
    for asked in (request, replace(request, params=params), replace(request, params=params, settings=settings)):
        name = hash_value([hash_options(asked, without=frozenset()), origin_id, *contents_of(as_then, HASHED)])
        noted = written_before(home, name, request.replaces)
        if noted and noted.recipe.swarm_id == earlier.swarm_id:
            return name
    return ""


def _has_values(earlier: Recipe, draft: Recipe, given: Settings) -> bool:
    """No stored request leads to an outdated recipe, so it counts if it has all that the request names."""
    ours = values_of(draft)
    theirs = values_of(earlier)
    keys = [key for key in ours if key.startswith((*SAME_TASK, *given)) and not key.endswith("revision")]
    return earlier.is_outdated and all(theirs.get(key) == ours[key] for key in keys)


def _has_same_inputs(home: Home, earlier: Recipe, draft: Recipe, *, by_side: bool, is_column: bool) -> bool:
    ours, theirs = (each.environment.members for each in (draft, earlier))
    try:
        return (
            len(ours) == len(theirs)
            and all(_is_same_task(home, *pair, by_side=by_side) for pair in zip(theirs, ours, strict=True))
            and _has_same_demonstrations(home, earlier, draft, is_column=is_column)
        )
    except ConfigError, OSError, ValueError:  # The run's files are gone or damaged.
        return False


def _is_same_task(home: Home, earlier: recipes.MixMember, draft: recipes.MixMember, *, by_side: bool) -> bool:
    if not (earlier.name.startswith("dataset:") and draft.name.startswith("dataset:")):
        return (earlier.name, earlier.params | {"revision": 0}) == (draft.name, draft.params | {"revision": 0})
    if earlier.params.get("template") != draft.params.get("template"):
        return False
    folders = data_folders((home.datasets,))
    before, now = (find_data(each.name.removeprefix("dataset:"), folders) for each in (earlier, draft))
    now = whole if (whole := whole_copy(home, draft.name)).is_file() else now
    names_before, names_now = ({name for row in _rows(path) for name in row} for path in (before, now))
    shared = sorted(names_before & names_now - {canonical.CHAT} - (set() if by_side else {canonical.SPLIT}))
    rows_before, rows_now = ({hash_value([*map(row.get, shared)]) for row in _rows(path)} for path in (before, now))
    return rows_before == rows_now


def _has_same_demonstrations(home: Home, earlier: Recipe, draft: Recipe, *, is_column: bool) -> bool:
    """Today's conversion may leave rows out, and read their replies, marks and history in another way.

    But each of its rows has a question that was there before. Of a column, it may also take other rows.
    """
    if not (earlier.warm_start.hash and draft.warm_start.hash):
        return earlier.warm_start.hash == draft.warm_start.hash
    paths = [demonstrations.find_file(each.warm_start.hash, (home.datasets,)) for each in (earlier, draft)]
    before, now = ([*map(_questions, _rows(path) if path else ())] for path in paths)
    known = set[str]().union(*before)
    return (any if is_column else all)(not known.isdisjoint(questions) for questions in now)


def _questions(row: dict[str, Any]) -> set[str]:
    return {turn["content"] for turn in (*row["prompt"], *row["completion"]) if turn["role"] == "user"}


def _rows(path: Path) -> Iterator[dict[str, Any]]:
    with path.open("rb") as lines:
        yield from map(json.loads, lines)
