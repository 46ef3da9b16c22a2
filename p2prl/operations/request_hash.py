"""Find the recipe that the same request wrote before, although another machine or release would choose other values today.

The home keeps one small file for each request, which is named by its hash and holds the id of its swarm. The hash covers the
request's options, its model and code, and the bytes of its data files. It does not depend on how those are converted.
"""

import contextlib
import dataclasses
import json
from collections.abc import Collection
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2prl import recipe as recipes
from p2prl.core.runs import Run
from p2prl.errors import ConfigError, StoreError
from p2prl.models.load import is_pinned_folder
from p2prl.operations.inputs.data import source_files
from p2prl.operations.inputs.data_source import recall
from p2prl.operations.inputs.demonstrations import COLUMN_PREFIX
from p2prl.operations.inputs.images import originals_of
from p2prl.operations.inputs.task import names_data
from p2prl.operations.origin import Origin
from p2prl.operations.recipe_request import RecipeRequest
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

NO_SETTINGS = frozenset({"path", "replaces", "is_draft", "trust_code", "script_folder"})
BY_CONTENTS = frozenset(
    {"origin", "model", "base_model", "chat_template", "environment", "test", "demonstrations", "reward_source"}
)
CODE_PATHS = frozenset({"reward", "reward_files", "tools", "environment_factory", "agent"})  # One file has many paths.
TRL_OUTPUTS = frozenset({"output_dir", "logging_dir", "run_name"})  # Scripts often put the time into these.
MODEL_AND_CODE: dict[str, Any] = {
    "model": {"hash", "files", "chat_template"},
    "reward": {"hash", "functions", "weights", "models"},
    "tools": {"functions", "environment", "agent"},
}


def hash_options(request: RecipeRequest) -> str:
    """Hash the options that are given, so that a new option changes no hash."""
    names = {field.name for field in dataclasses.fields(request)} - NO_SETTINGS - BY_CONTENTS - CODE_PATHS
    blank = RecipeRequest(name="", path=request.path)
    trl_config = {key: value for key, value in request.trl_config.items() if key not in TRL_OUTPUTS}
    request = dataclasses.replace(request, trl_config=trl_config)
    return _hash_value(
        {name: getattr(request, name) for name in names if getattr(request, name) != getattr(blank, name)}
    )


def hash_request(home: Home, request: RecipeRequest, origin: Origin, draft: Recipe) -> str:
    """`draft` is the recipe that the request gives today."""
    task: object = request.environment
    if isinstance(task, str) and names_data(task) and (source := recall(home, draft.environment.name)):
        task = [_hash_data(source.train), _hash_data(source.test, is_test=True)]
    demonstrations = request.demonstrations
    if demonstrations and not demonstrations.startswith(COLUMN_PREFIX):
        demonstrations = _hash_data(demonstrations)
    begins_with = origin.shipped or origin.run.recipe.swarm_id.hex()
    data = [task, demonstrations, *originals_of(home, draft)]
    return _hash_value([hash_options(request), begins_with, *_model_and_code(draft), *data])


def remember(home: Home, request_hash: str, recipe: Recipe) -> None:
    with contextlib.suppress(OSError, StoreError):  # A recipe can be written without a home.
        home.create()
        replace_file(home.requests / request_hash, recipe.swarm_id.hex().encode())


def forget_requests(home: Home, swarms: Collection[bytes]) -> None:
    """Let the requests that gave these swarms write new recipes."""
    ids = {swarm.hex().encode() for swarm in swarms}
    for note in home.requests.glob("*"):
        if note.read_bytes() in ids:
            note.unlink()


def written_before(home: Home, request_hash: str, replaces: Path | None) -> Run | None:
    """Return the request's recipe, if the home has run it or the file that is replaced still has it."""
    try:
        swarm_id = bytes.fromhex((home.requests / request_hash).read_text())
    except OSError, ValueError:
        return None
    for path in filter(None, (replaces, home.of(swarm_id).recipe_file, home.last_recipe)):
        with contextlib.suppress(ConfigError):
            run = Run(*recipes.find(str(path)))
            if run.recipe.swarm_id == swarm_id:
                return run
    return None


def _model_and_code(draft: Recipe) -> tuple[str, dict[str, Any]]:
    source = "" if is_pinned_folder(draft.model.source) else draft.model.source  # A folder may move.
    return source, draft.model_dump(mode="json", include=MODEL_AND_CODE, exclude_defaults=True)


def _hash_data(source: str, *, is_test: bool = False) -> str:
    files = source_files(source, Reporter(), is_test=is_test) if source else []
    return _hash_value([(file.split, blake3().update_mmap(file.path).hexdigest()) for file in files])


def _hash_value(value: object) -> str:
    with_text_keys = json.loads(json.dumps(value, default=str, skipkeys=True))  # Numbers can't be sorted among texts.
    return blake3(json.dumps(with_text_keys, sort_keys=True).encode()).hexdigest()[:32]
