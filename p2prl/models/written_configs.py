"""Keep a model's config files the same across releases of transformers, since a swarm's id covers their hashes.

That concerns models from a folder or a GGUF file, whose configs transformers writes anew. Those of the Hub are copied.
"""

import json
import re
from pathlib import Path
from typing import Any

from p2prl.models.hub import SMALL_FILES

CONFIGS = ("config.json", "generation_config.json")
VERSION_KEY = "transformers_version"
LAST_NAMED = (5, 19)  # p2prl 0.8.0 pinned this release, so the ids of its swarms cover that number.
_VERSION = re.compile(rf'("{VERSION_KEY}": ")(\d+)\.(\d+)[^"]*')


def cap_version(folder: Path) -> None:
    """Have the folder's configs name no later release of transformers than `LAST_NAMED`."""

    def capped(found: re.Match[str]) -> str:
        is_later = (int(found[2]), int(found[3])) > LAST_NAMED
        return f"{found[1]}{LAST_NAMED[0]}.{LAST_NAMED[1]}.0" if is_later else found[0]

    for path in filter(Path.is_file, (folder / name for name in CONFIGS)):
        path.write_text(_VERSION.sub(capped, path.read_text("utf-8")), "utf-8")


def differ_only_by_writer(new: Path, earlier: Path) -> bool:
    """Whether two converted folders have the same tokenizer and settings, as different releases may have written them.

    A release may drop a key of the model's config, or add one with the value that it assumes where the key is missing.
    """
    try:
        ours, theirs = (
            {name: (folder / name).read_bytes() for name in SMALL_FILES if (folder / name).is_file()}
            for folder in (new, earlier)
        )
        config, generation = ([json.loads(files.pop(name, b"{}")) for files in (ours, theirs)] for name in CONFIGS)
    except OSError, ValueError:
        return False
    # A generation config omits its defaults, so there a missing key is a difference too.
    same_generation = generation[0] | {VERSION_KEY: ""} == generation[1] | {VERSION_KEY: ""}
    if not (all(config) and ours == theirs and same_generation and _agree(*config)):
        return False
    return _adds_only({}, *config) or _adds_only(_completed(earlier), *config)  # The first spares a slow import.


def _is_part(key: str, *values: Any) -> bool:
    return key.endswith("_config") and all(isinstance(value, dict) for value in values)


def _agree(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """Whether the keys that both configs have hold the same values."""
    for key in first.keys() & second.keys() - {VERSION_KEY}:
        is_part = _is_part(key, first[key], second[key])
        if not (_agree(first[key], second[key]) if is_part else first[key] == second[key]):
            return False
    return True


def _adds_only(defaults: dict[str, Any], new: dict[str, Any], earlier: dict[str, Any]) -> bool:
    """Whether each key that the earlier config lacks holds the value that `defaults` has for it."""
    for key in new.keys() - {VERSION_KEY}:
        if _is_part(key, new[key], earlier.get(key)):
            if not _adds_only(defaults.get(key) or {}, new[key], earlier[key]):
                return False
        elif key not in earlier and (key not in defaults or defaults[key] != new[key]):
            return False
    return True


def _completed(folder: Path) -> dict[str, Any]:
    """Return a folder's config with all that the installed transformers fills in; {} if that can't read it."""
    from transformers import AutoConfig

    try:
        config = AutoConfig.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        return json.loads(config.to_json_string(use_diff=False))
    except Exception:  # noqa: BLE001  # Config classes raise errors of every kind.
        return {}
