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


def differ_only_by_writer(first: Path, second: Path) -> bool:
    """Whether two converted folders have the same tokenizer and settings, as different releases may have written them."""
    try:
        ours, theirs = (
            {name: (folder / name).read_bytes() for name in SMALL_FILES if (folder / name).is_file()}
            for folder in (first, second)
        )
        config, generation = ([json.loads(files.pop(name, b"{}")) for files in (ours, theirs)] for name in CONFIGS)
    except (OSError, ValueError):
        return False
    # A generation config omits its defaults, so there a missing key is a difference too.
    same_generation = generation[0] | {VERSION_KEY: ""} == generation[1] | {VERSION_KEY: ""}
    return all(config) and ours == theirs and same_generation and _agree(*config)


def _agree(first: dict[str, Any], second: dict[str, Any]) -> bool:
    """A model's config lists all of its settings, so a key that only one has was added or dropped by a release."""
    for key in first.keys() & second.keys() - {VERSION_KEY}:
        is_part = key.endswith("_config") and isinstance(first[key], dict) and isinstance(second[key], dict)
        if not (_agree(first[key], second[key]) if is_part else first[key] == second[key]):
            return False
    return True
