"""Find the recipe that the same request wrote before, although another machine or release would choose other values today.

The home keeps one small file for each request, which is named by its hash and holds the id of its swarm. The hash covers the
request's options, and the contents of its model, data and code, as the recipe that is being written has hashed them.
"""

import contextlib
import dataclasses
import json
from pathlib import Path
from typing import Any

from blake3 import blake3

from p2prl import recipe as recipes
from p2prl.errors import ConfigError, StoreError
from p2prl.models.load import is_pinned_folder
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home, replace_file

NO_SETTINGS = frozenset({"path", "replaces", "is_draft", "trust_code", "options_hash"})
BY_CONTENTS = frozenset(
    {"origin", "model", "base_model", "chat_template", "environment", "test", "demonstrations", "reward_source"}
)
TRL_OUTPUTS = frozenset({"output_dir", "logging_dir", "run_name"})  # Scripts often put the time into these.
CONTENTS: dict[str, Any] = {
    "revision": True,
    "model": {"hash", "files", "chat_template"},
    "environment": {"name", "version", "params", "mix", "system", "examples"},
    "reward": True,
    "warm_start": {"hash"},
    "tools": {"functions", "environment", "agent"},
}


def hash_options(request: Any) -> str:
    """Hash the options of a `RecipeRequest` that are given, so that a new option changes no hash."""
    names = {field.name for field in dataclasses.fields(request)} - NO_SETTINGS - BY_CONTENTS
    blank = type(request)(name="", path=request.path)
    trl_config = {key: value for key, value in request.trl_config.items() if key not in TRL_OUTPUTS}
    request = dataclasses.replace(request, trl_config=trl_config)
    return _hash({name: getattr(request, name) for name in names if getattr(request, name) != getattr(blank, name)})


def hash_request(options_hash: str, origin: Recipe, draft: Recipe) -> str:
    source = "" if is_pinned_folder(draft.model.source) else draft.model.source  # A folder may move.
    contents = draft.model_dump(mode="json", include=CONTENTS, exclude_defaults=True)
    return _hash([options_hash, origin.swarm_id.hex(), source, contents])


def written_before(home: Home, request_hash: str, replaces: Path | None) -> tuple[Recipe, str] | None:
    """Return the request's recipe and its text, if the home has run it or the file that is replaced still has it."""
    try:
        swarm_id = bytes.fromhex((home.requests / request_hash).read_text())
    except (OSError, ValueError):
        return None
    for path in filter(None, (replaces, home.of(swarm_id).recipe_file, home.last_recipe)):
        with contextlib.suppress(ConfigError):
            recipe, text = recipes.find(str(path))
            if recipe.swarm_id == swarm_id:
                return recipe, text
    return None


def remember(home: Home, request_hash: str, recipe: Recipe) -> None:
    with contextlib.suppress(OSError, StoreError):  # A recipe can be written without a home.
        home.create()
        replace_file(home.requests / request_hash, recipe.swarm_id.hex().encode())


def _hash(value: object) -> str:
    with_text_keys = json.loads(json.dumps(value, default=str, skipkeys=True))  # Numbers can't be sorted among texts.
    return blake3(json.dumps(with_text_keys, sort_keys=True).encode()).hexdigest()[:32]
