"""Asks the machine's owner for consent before a recipe's Python reward file runs here."""

import asyncio
import select
import sys
import termios
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2prl.cli.render import echo
from p2prl.runtime.text import escape

if TYPE_CHECKING:
    from p2prl.config import NodeConfig
    from p2prl.founder_code.bundle import Bundle
    from p2prl.recipe import Recipe
    from p2prl.runtime.paths import Home

consent_option = click.option(
    "--trust-code/--no-trust-code",
    default=None,
    help="Whether the recipe's reward file may run here. You are asked again if the file changes.",
)


def ask_consent(home: Home, recipe: Recipe, settings: NodeConfig, patience_s: float | None = None) -> bool | None:
    """Prompt for consent. Returns None on a timeout, if the file isn't available to review, or if it lacks packages."""
    from p2prl.founder_code import consent
    from p2prl.node.node import fetch_data

    if missing := consent.missing_packages(recipe.reward.packages):
        echo(escape(consent.missing_text(recipe, missing)), err=True)
        return None
    if consent.stored_file(recipe, home) is None and settings.swarm.join:
        asyncio.run(fetch_data(home, settings, recipe))
    if (unpacked := consent.unpack(recipe, home)) is None:
        return None
    echo(question(recipe, *unpacked, settings), err=True)
    if patience_s is None:
        return click.confirm("Let it run on this machine?", default=False, err=True)
    termios.tcflush(sys.stdin, termios.TCIFLUSH)  # what was typed before the question does not answer it
    echo(f"Let it run on this machine? [y/N] (a worker in {patience_s:.0f} s): ", err=True, nl=False)
    if not select.select([sys.stdin], [], [], patience_s)[0]:
        echo("", err=True)
        return None
    return sys.stdin.readline().strip().lower() in ("y", "yes")


def question(recipe: Recipe, bundle: Bundle, folder: Path, settings: NodeConfig) -> str:
    from p2prl.runtime import confine

    network = "with the network, as your settings allow" if settings.reward.network else "without the network"
    reach = f"It runs in a process that can't read your files, {network}."
    if lacks := confine.lacks():
        reach = f"This system lacks {lacks}, so it can reach all that you can."
    what = "tools and rewards" if recipe.has_tools else "rewards"
    tools = "  Strangers choose which of its tools run here, and with which arguments, and they read the results.\n"
    if recipe.tools.agent:
        what = "agent and rewards"
        tools = (
            "  Other members write what its agent reads and may execute, and they read all that it tells the model.\n"
        )
    return (
        f"The {what} of {recipe.name} come from its founder's Python file {escape(recipe.reward.file)} "
        f"(hash {recipe.reward.hash[:16]}).\n"
        f"  its files:  {escape(bundle.listing)}\n"
        f"  read it:  {folder if bundle.is_archive else folder / bundle.entry}\n"
        f"  {reach}\n"
        "  Its input is completions from other members, who may be hostile: if it calls eval(), it runs their code.\n"
        f"{tools if recipe.has_tools else ''}"
        "  Only learners need it. If you say no, your node still generates rollouts."
    )
