"""Find environments by name.

A name is written as in recipes: `addition`, `reasoning_gym:chain_sum`, or just `chain_sum`.

A new source is a module with the functions of `protocol.Source` and one line in `SOURCES`. Other packages add
environments by an entry point (see `plugins`).
"""

import enum
import json
from collections.abc import Mapping, Sequence
from importlib import import_module
from pathlib import Path
from typing import Any

import msgspec

from p2prl.environments.protocol import HELD_OUT_FROM as HELD_OUT_FROM  # other packages import it from here
from p2prl.environments.protocol import Environment, Source
from p2prl.environments.sources import plugins
from p2prl.errors import ConfigError
from p2prl.runtime.text import nearest, quote

SOURCES = {
    "builtin": "p2prl.environments.sources.addition",
    "reasoning_gym": "p2prl.environments.sources.reasoning_gym",
    "dataset": "p2prl.environments.sources.dataset",
    "empty": "p2prl.environments.sources.empty",
    "verifiers": "p2prl.environments.sources.verifiers",
}
MAX_VALUE_CHARACTERS = 200


class Entry(msgspec.Struct, frozen=True):
    name: str  # SOURCE:NAME
    version: str
    about: str = ""


def _source(name: str) -> Source:
    module: Any = import_module(SOURCES[name]) if name in SOURCES else None
    return module or plugins.packages()[name]


def entries(folders: Sequence[Path] = ()) -> list[Entry]:
    """Return every environment on this machine. No code of other packages runs, except reasoning-gym's list."""
    names = [*SOURCES, *(name for name in plugins.packages() if name not in SOURCES)]
    return [
        Entry(f"{name}:{short_name}", *details)
        for name in names
        for short_name, *details in _source(name).entries(folders)
    ]


def full_name(name: str, folders: Sequence[Path] = ()) -> str:
    """Return SOURCE:NAME. Raises ConfigError if a bare name is unknown, or fits several environments."""
    source, colon, rest = name.partition(":")
    if name in ("addition", "builtin:addition"):  # whatever else is installed under that name
        return "builtin:addition"
    if rest and source != "builtin" and (source in SOURCES or source in plugins.packages()):
        return name
    known = [entry.name for entry in entries(folders)]
    matches = [full for full in known if full.partition(":")[2] == name]
    if len(matches) == 1:
        return matches[0]
    if matches:
        raise ConfigError(f"there are {len(matches)} environments named {name!r}: say which, {' or '.join(matches)}")
    bare = [] if colon else [full.partition(":")[2] for full in known]
    suggestion = f"{source}:NAME" if source in SOURCES and not rest else nearest(name, [*known, *bare])
    raise ConfigError(f"there is no environment {quote(name)}; did you mean {suggestion!r}? `p2prl env list` shows all")


def load_environment(name: str, params: Mapping[str, Any], folders: Sequence[Path] = ()) -> Environment:
    """Raises ConfigError for an unknown name, parameter or value, or a package that is not installed."""
    source, _, short_name = full_name(name, folders).partition(":")
    return _source(source).load(short_name, params, folders)


def parameters(name: str, params: Mapping[str, Any], folders: Sequence[Path] = ()) -> tuple[str, ...]:
    """Return all parameters of an environment that was loaded with `params`, as lines of a recipe: `digits = 2`."""
    source, _, short_name = full_name(name, folders).partition(":")
    return tuple(parameter_line(key, value) for key, value in _source(source).parameters(short_name, params).items())


def parameter_line(name: str, default: Any) -> str:
    """Return `name = default` in TOML, or the name alone if there is no default or TOML can't write it."""
    if default is None:
        return name
    try:
        text = json.dumps(
            default, ensure_ascii=False, default=lambda it: it.name if isinstance(it, enum.Enum) else str(it)
        )
    except Exception:  # noqa: BLE001  # keys that are no text, a list that holds itself, a __str__ that raises
        return name
    return f"{name} = {text if len(text) <= MAX_VALUE_CHARACTERS else text[:MAX_VALUE_CHARACTERS] + '...'}"
