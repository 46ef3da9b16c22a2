"""The parts of a new recipe, checked one by one: its file, the model's source, the task.

In: what the user typed. Out: sections of the recipe; ConfigError with what to correct.
"""

import shutil
import sys
from pathlib import Path
from typing import Any

import click

from p2prl.cli.options import home_of
from p2prl.cli.recipe.env import ask
from p2prl.cli.render import echo
from p2prl.environments.data.rows import DATA_ENDINGS
from p2prl.errors import ConfigError

FOR_HUB = "smollm2-chain-sum"
FOR_BUILTIN = "addition"  # recipes to start from
LARGE = "qwen-five-tasks"
SMALL = "school-maths"


def check_free(path: Path) -> None:
    if path.exists() or path.is_symlink():
        raise ConfigError(f"{path} exists already. Remove it, or choose another file with --out")


def check_source(source: str) -> None:
    if not source.isprintable():  # a child process could not even be given a null character
        raise ConfigError(f"the model source {source!r} holds control characters. Correct it")


def _kept(name: str, folder: Path) -> str:
    """Copy a data file of the user to where nodes look for it, and return its environment; any other name as it is."""
    path = Path(name).expanduser()
    if path.suffix not in DATA_ENDINGS or not path.is_file():
        return name
    target = folder / path.name
    if target.is_file() and target.read_bytes() != path.read_bytes():
        raise ConfigError(f"{target} exists, and is another file. Give yours another name")
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    shutil.copyfile(path, target)
    echo(f"Copied your file to {target}.", err=True)
    return f"dataset:{path.name}"


def task_section(ctx: click.Context, name: str, params: dict[str, Any]) -> dict[str, Any]:
    """Return the recipe's section for an environment: its full name, its version, a data file's hash."""
    from p2prl.environments import inspection
    from p2prl.environments.spec import Member, Spec
    from p2prl.recipe import data_folders

    name = _kept(name, home_of(ctx).datasets)
    if params.get("grader") == "math":  # otherwise a copy of the question can earn 1
        params = {"same_form": True, "no_copy": True} | params
    spec = Spec((Member(name, params=params),), folders=tuple(map(str, data_folders((home_of(ctx).datasets,)))))
    shown = ask(ctx, inspection.ShowQuestion(spec, 1), inspection.ShowAnswer)
    section: dict[str, Any] = {"name": shown.name}
    if not shown.version.startswith("p2prl=="):
        section["version"] = shown.version
    if shown.data_hash:
        params = params | {"hash": shown.data_hash}
    if shown.unsafe:
        section["same_python"] = f"{sys.version_info[0]}.{sys.version_info[1]}"
    return section | ({"params": params} if params else {})
