"""`p2prl run`: the daemon in the foreground.

In: a recipe or an invite, options. Out: a node that runs until SIGINT or SIGTERM. It finishes its work first, unless a
second signal comes. With `--parent-pipe` it also ends when the pipe's other end closes.
"""

import asyncio
import os
import resource
import shutil
import signal
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2prl import engines
from p2prl.cli.options import home_of, invocation
from p2prl.cli.render import echo
from p2prl.cli.trust import settle_trust, trust_option
from p2prl.errors import P2prlError
from p2prl.runtime.paths import Home

if TYPE_CHECKING:
    from p2prl.cli.swarm.join import Setup
    from p2prl.node.node import Node

INTERRUPTED = 130
NUM_FILES = 4096  # each connection to a peer is an open file; macOS allows 256 unless a program asks for more
ROLES = ("full", "rollout", "learner", "relay")
EXIT_CODES = """\b
Exit codes of all commands:
  0 ok                       5 refused (token, permission)
  1 failed                   6 this machine can't run it now
  2 wrong usage or settings  7 another node uses this home
  3 no node is running       75 no peer answers; try again later
  4 running, with problems   130 interrupted"""


@click.command(epilog=EXIT_CODES)
@click.argument("recipe", required=False, envvar="P2PRL_INVITE")
@click.option(
    "--role",
    type=click.Choice(ROLES),
    help="full (default): generate and train; rollout: only generate; learner: only train; relay: neither.",
)
@click.option(
    "--engine", type=click.Choice(engines.names()), help="What generates answers. auto (default): the best here."
)
@click.option("--join", multiple=True, metavar="ADDRESS", help="Join through this peer. May be repeated.")
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Change a setting of `p2prl config show`.")
@click.option("-y", "--yes", is_flag=True, help="Join a public swarm without being offered limits.")
@trust_option
@click.option("--parent-pipe", type=int, hidden=True, help="End, and remove the home, when this descriptor closes.")
@click.pass_context
def run(
    ctx: click.Context, recipe: str | None, role: str | None, engine: str | None, join: tuple[str, ...],
    overrides: tuple[str, ...], yes: bool, trust_code: bool | None, parent_pipe: int | None,
) -> None:  # fmt: skip
    """Start a node: join a swarm, or begin one.

    RECIPE is an invite (p2prl://...), a swarm of `p2prl swarms` (NAME@FOUNDER), the name of a recipe (`p2prl recipe show`
    lists them), or a recipe file. Without it, the node goes on with the recipe that it ran last. At its first start, it
    shows the public swarms that live, and you choose one. The variable P2PRL_INVITE can stand for RECIPE.
    """
    from p2prl.cli.swarm.join import set_up
    from p2prl.network.addresses import check
    from p2prl.node.disk import check_room
    from p2prl.trainer.parallel import cluster

    team = cluster.find()
    if team is not None and team.number:
        echo(f"this is GPU {team.gpu} of the learner on {team.host}", err=True)
        raise click.exceptions.Exit(cluster.take_part(team))
    home = home_of(ctx)
    check_room(home)
    options = {"log.level": invocation(ctx).log_level, "node.role": role, "rollout.engine": engine}
    overrides += tuple(f"{key}={value}" for key, value in options.items() if value)
    if join:
        overrides += (f"swarm.join={[check(address) for address in join]}",)
    setup = set_up(home, recipe or "", overrides, may_ask=not yes)
    if setup.recipe.has_reward_code:
        _settle_reward_code(home, setup, recipe or "", trust_code)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < NUM_FILES:
        resource.setrlimit(resource.RLIMIT_NOFILE, (NUM_FILES if hard < 0 else min(NUM_FILES, hard), hard))
    try:
        while name := asyncio.run(_serve(home, setup, parent_pipe)):  # a swarm that the user chose on the page
            try:
                setup = set_up(home, name, overrides)
            except P2prlError as error:
                echo(f"can't join that swarm: {error}. The node goes on with the one before", err=True)
    finally:
        if team is not None:
            team.dismiss()


def _settle_reward_code(home: Home, setup: "Setup", name: str, flag: bool | None) -> None:
    if flag is None and setup.settings.node.role not in ("full", "learner"):
        return
    if not settle_trust(home, setup.recipe, name, flag, setup.settings):
        echo(
            "This node does not run the swarm's reward code: it generates rollouts, and learners score them. "
            "To let it lead too: --trust-code",
            err=True,
        )


async def _serve(home: Home, setup: "Setup", parent_pipe: int | None) -> str:
    """Run the node. Returns the swarm that its user wants to join next, or ""."""
    from p2prl.cli.recipe.plan import short_text
    from p2prl.cli.swarm.founder import describe
    from p2prl.cli.swarm.join import check_swarm, joined_recipe, list_swarms
    from p2prl.node.node import open_node
    from p2prl.peers.recipe_exchange import serve_recipe
    from p2prl.recipe import title_of
    from p2prl.telemetry.logs import Logs

    settings, origins, recipe, text = setup
    node = await open_node(home, settings, recipe)
    context = node.parts.context
    serve_recipe(context, text)
    echo(describe(recipe, context.rosters, is_guest=joined_recipe(home, recipe.swarm_id).exists()), err=True)
    log = Logs(settings.log.level, file=home.log_file, ring=context.log.events)
    node.control.logs_source, node.control.origins, node.control.title = log, origins, title_of(text)
    node.control.list_swarms, node.control.check_swarm = partial(list_swarms, home), partial(check_swarm, home)
    if node.plan is not None:
        echo(short_text(node.plan), err=True)
    echo(
        f"{context.name} is running the recipe {recipe.name} (swarm {recipe.swarm_id.hex()[:8]}).\n"
        f"  see its page:   {home.command} web\n"
        f"  invite others:  {home.command} invite\n"
        f"  stop:           Ctrl-C, or {home.command} stop",
        err=True,
    )
    loop = asyncio.get_running_loop()
    signals: list[int] = []

    def stop(number: int) -> None:
        signals.append(number)
        node.stop()

    for number in (signal.SIGINT, signal.SIGTERM):
        loop.add_signal_handler(number, stop, number)
    if parent_pipe is not None:
        os.set_blocking(parent_pipe, False)
        loop.add_reader(parent_pipe, _on_parent_pipe, loop, parent_pipe, node)
    try:
        await node.run()
    finally:
        log.close()
        if parent_pipe is not None:
            _remove_demo(home.state.parent)
    if len(signals) > 1:
        raise click.exceptions.Exit(INTERRUPTED)  # work in progress was given up
    return "" if signals else node.control.next_swarm


def _on_parent_pipe(loop: asyncio.AbstractEventLoop, pipe: int, node: "Node") -> None:
    if not os.read(pipe, 1):
        loop.remove_reader(pipe)
        node.stop(0.0)


def _remove_demo(home: Path) -> None:
    """Remove a demo node's home, and with the last one the demo's folder: the demo itself may have been killed."""
    shutil.rmtree(home, ignore_errors=True)
    if home.parent.name.startswith("p2prl-demo-") and not any(home.parent.glob("node*")):
        shutil.rmtree(home.parent, ignore_errors=True)
