"""Shared by commands: the --json option, the home (the node's data directory), its recipe, the daemon, JSON output."""

import json
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import click
import msgspec

from p2prl.api.client import Daemon
from p2prl.cli.advice import names_the_run
from p2prl.cli.main import Invocation
from p2prl.errors import ConfigError
from p2prl.runtime.paths import Home

if TYPE_CHECKING:
    from p2prl.recipe import Recipe

json_option = click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
run_option = click.option(
    "--recipe",
    "run",
    default="",
    metavar="RUN",
    callback=names_the_run,
    help="A run's name, id or recipe file. Default: the one that ran last.",
)


def json_command(command: Callable[..., Any]) -> Callable[..., Any]:
    """Give a command the --json option and the context."""
    return json_option(click.pass_context(command))


def invocation(ctx: click.Context) -> Invocation:
    return ctx.obj if isinstance(ctx.obj, Invocation) else Invocation()


def home_of(ctx: click.Context) -> Home:
    return Home.locate(invocation(ctx).home)


def choose_recipe(home: Home, name: str) -> tuple[Recipe, str]:
    """Return the recipe `name`, else that of the run `name`, or the last one, with its text."""
    from p2prl import recipe as recipes
    from p2prl.core.runs import find_recipe

    if name or home.last_recipe.is_file():
        return find_recipe(home, name)
    names = ", ".join(sorted(recipes.available((home.recipes,))))
    raise ConfigError(f"which recipe? There are: {names}. To start: {home.command} run addition")


def daemon_of(ctx: click.Context) -> Daemon:
    return Daemon.find(home_of(ctx))


def wants_json(ctx: click.Context, as_json: bool) -> bool:
    return as_json or invocation(ctx).json


def print_json(value: object) -> None:
    """Print one line of JSON: the bytes, or the value encoded. Control characters are written as escapes."""
    text = (value if isinstance(value, bytes) else msgspec.json.encode(value)).decode()
    click.echo(text if text.isprintable() else json.dumps(json.loads(text), separators=(",", ":")))
