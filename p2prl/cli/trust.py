"""Asks the machine's owner for consent before a recipe's Python reward file runs here."""

import asyncio
import os
import select
import shlex
import sys
import termios
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2prl.cli.render import echo
from p2prl.errors import ConfigError
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home

trust_option = click.option(
    "--trust-code/--no-trust-code",
    default=None,
    help="Whether the recipe's reward file may run here. The choice is kept for that very file.",
)


def require_trust(home: "Home", recipe: "Recipe", name: str, flag: bool | None) -> None:
    """Raise ConfigError unless this machine may compute the recipe's rewards.

    `name` is the recipe as it was typed. `flag` is --trust-code or --no-trust-code; None without either.
    """
    from p2prl import config as configs

    if not recipe.has_reward_code:
        return
    settings, _ = configs.load(home.config_file, os.environ)
    if not settle_trust(home, recipe, name, flag, settings, asks_again=True):
        raise ConfigError(
            f"the rewards come from the Python file {recipe.reward.file}; to let it run, add --trust-code"
        )


def settle_trust(
    home: "Home",
    recipe: "Recipe",
    name: str,
    flag: bool | None,
    settings: "NodeConfig",
    *,
    asks_again: bool = False,
    patience_s: float | None = None,
) -> bool:
    """Return whether the reward file may run: by `flag`, by an earlier answer, or by a question in a terminal.

    If nobody answers within `patience_s`, no decision is saved. `asks_again`: ask even after an earlier refusal.
    """
    from p2prl.environments.rewards import consent

    _check_original(home, recipe, Path(name))
    earlier = consent.stored_consent(home, recipe.reward.hash)
    is_undecided = earlier is None or (asks_again and not earlier)
    if flag is None and is_undecided and sys.stdin.isatty() and sys.stderr.isatty():
        flag = _ask(home, recipe, settings, patience_s)
    is_trusted = bool(earlier) if flag is None else flag
    if is_trusted:
        consent.require_packages(recipe)
    if flag is not None:
        consent.decide(home, recipe.reward.hash, flag)
    return is_trusted


def _check_original(home: "Home", recipe: "Recipe", recipe_file: Path) -> None:
    """Refuse a reward file beside the recipe that was edited, since its owner expects the edit to count."""
    from p2prl.environments.rewards import consent
    from p2prl.environments.rewards.source import read_source, source_hash

    original = recipe_file.parent / recipe.reward.file
    is_beside = (
        os.path.isfile(recipe_file) and not os.path.isabs(recipe.reward.file) and ".." not in original.parts[-2:]
    )
    if not is_beside or not original.is_file():
        return
    source = read_source(original)
    if source_hash(source) == recipe.reward.hash:
        consent.store(home, source)
        return
    stored = consent.stored_file(recipe, home)
    restore = f", or go on with the code as it was: cp {shlex.join([str(stored), str(original)])}" if stored else ""
    raise ConfigError(
        f"{original} was changed after {recipe_file.name} was written: its hash is not the recipe's. To train on with the "
        f"new code: {home.command} recipe continue {shlex.quote(str(recipe_file))} --trust-code. To start anew with it, use "
        f"`p2prl recipe new`{restore}"
    )


def _ask(home: "Home", recipe: "Recipe", settings: "NodeConfig", patience_s: float | None = None) -> bool | None:
    """Prompt for consent. Returns None on a timeout, if the file isn't available to review, or if it lacks packages."""
    from p2prl.environments.rewards import consent
    from p2prl.node.node import fetch_data

    if missing := consent.missing_packages(recipe.reward.packages):
        echo(escape(consent.missing_text(recipe, missing)), err=True)
        return None
    if consent.stored_file(recipe, home) is None and settings.swarm.join:
        asyncio.run(fetch_data(home, settings, recipe))
    if (path := consent.stored_file(recipe, home)) is None:
        return None
    echo(question(recipe, path, settings), err=True)
    if patience_s is None:
        return click.confirm("Let it run on this machine?", default=False, err=True)
    termios.tcflush(sys.stdin, termios.TCIFLUSH)  # what was typed before the question does not answer it
    echo(f"Let it run on this machine? [y/N] (a worker in {patience_s:.0f} s): ", err=True, nl=False)
    if not select.select([sys.stdin], [], [], patience_s)[0]:
        echo("", err=True)
        return None
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def question(recipe: "Recipe", path: Path, settings: "NodeConfig") -> str:
    from p2prl.runtime import confine

    network = "with the network, as your settings allow" if settings.reward.network else "without the network"
    reach = f"It runs in a process that can't read your files, {network}."
    if lacks := confine.lacks():
        reach = f"This system lacks {lacks}, so it can reach all that you can."
    return (
        f"The rewards of {recipe.name} come from its founder's Python file {escape(recipe.reward.file)} "
        f"(hash {recipe.reward.hash[:16]}).\n"
        f"  read it:  {path}\n"
        f"  {reach}\n"
        "  Its input is completions from other members, who may be hostile: if it calls eval(), it runs their code.\n"
        "  Only learners need it. If you say no, your node still generates rollouts."
    )
