"""`p2prl run`: the daemon in the foreground.

It runs until SIGINT, SIGTERM or the end of its terminal, and finishes its work first unless a second signal arrives. To move
to another swarm or to a successor (a changed recipe that continues the run), the process stops one node and starts the next.
With `--parent-pipe` it also exits when that pipe closes.

A run's lineage is its first recipe, whose id is `root_id`, and all successors. The home is the node's data directory.
"""

import asyncio
import contextlib
import gc
import os
import resource
import select
import shutil
import signal
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from p2prl import engines
from p2prl.api.failure import recorded_failure
from p2prl.cli.code_consent import consent_option
from p2prl.cli.options import home_of, invocation
from p2prl.cli.render import echo
from p2prl.cli.swarm.ipfs import ipfs_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError, HomeLocked, P2prlError, StoreError
from p2prl.runtime.paths import Home

if TYPE_CHECKING:
    from p2prl.cli.swarm.join import Setup
    from p2prl.node.node import Node
    from p2prl.node.succession import StartFailure

INTERRUPTED = 130
CONSENT_S = 30.0  # wait for consent to a successor's reward code, then continue as a worker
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
    help="full (default): generate and train; rollout: only generate; learner: only train; relay: only pass on traffic.",
)
@click.option(
    "--engine",
    type=click.Choice(engines.names()),
    help="The software that generates rollouts. The default, auto, chooses the best one for this machine.",
)
@click.option("--join", multiple=True, metavar="ADDRESS", help="Join through this peer. May be repeated.")
@click.option("--set", "overrides", multiple=True, metavar="KEY=VALUE", help="Change a setting of `p2prl config show`.")
@click.option(
    "-y",
    "--yes",
    is_flag=True,
    help="Don't ask before joining a swarm, merging this home's run with it, or starting a changed recipe from version 0.",
)
@consent_option
@ipfs_option
@click.option("--parent-pipe", type=int, hidden=True, help="End, and remove the home, when this descriptor closes.")
@click.option("--failure-file", type=click.Path(path_type=Path), hidden=True, help="Record a fatal error in this file.")
@click.pass_context
def run(
    ctx: click.Context, recipe: str | None, role: str | None, engine: str | None, join: tuple[str, ...],
    overrides: tuple[str, ...], yes: bool, trust_code: bool | None, parent_pipe: int | None, failure_file: Path | None,
    ipfs: bool | None,
) -> None:  # fmt: skip
    """Start a node: join a swarm, or start a new one.

    As RECIPE, give an invite (p2prl://...), a swarm that `p2prl swarms` lists (NAME@FOUNDER), a recipe that
    `p2prl recipe show` lists, a recipe file, or a run that `p2prl runs` lists.

    Without it, the node continues the recipe that it ran last. At its first start, it
    shows the public swarms that are online, and you choose one. The variable P2PRL_INVITE can stand for RECIPE.
    """
    from p2prl.cli.swarm.join import set_up
    from p2prl.network.addresses import check
    from p2prl.node.storage.disk import check_room
    from p2prl.runtime.heap import use_one_heap
    from p2prl.trainer.parallel import cluster

    if failure_file is not None:
        ctx.with_resource(recorded_failure(failure_file))
    # Under torchrun, only rank 0 runs a node. The other ranks just serve its trainer.
    rank = cluster.find()
    if rank is not None and rank.number:
        echo(f"this is GPU {rank.gpu} of the learner on {rank.host}", err=True)
        raise click.exceptions.Exit(cluster.join_cluster(rank))
    use_one_heap()
    home = home_of(ctx)
    check_room(home)
    options = {"log.level": invocation(ctx).log_level, "node.role": role, "rollout.engine": engine}
    overrides += tuple(f"{key}={value}" for key, value in options.items() if value)
    if join:
        overrides += (f"swarm.join={[check(address) for address in join]}",)
    with contextlib.nullcontext() if parent_pipe is None else _ending_with_parent(parent_pipe, home):
        setup = set_up(home, recipe or "", overrides, may_ask=not yes, is_confirmed=yes, ipfs=ipfs)
    if setup.recipe.warm_start.hash:
        from p2prl.operations.inputs.renewal import warn_of_edited_demonstrations

        warn_of_edited_demonstrations(home, setup.recipe, Terminal())
    _settle_reward_code(home, setup, recipe or "", trust_code)
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if 0 <= soft < NUM_FILES:  # a negative limit means unlimited
        resource.setrlimit(resource.RLIMIT_NOFILE, (NUM_FILES if hard < 0 else min(NUM_FILES, hard), hard))
    try:
        _Runner(home, overrides, parent_pipe).run(setup)
    finally:
        if rank is not None:
            rank.dismiss()  # tell the other ranks to exit


def _settle_reward_code(home: Home, setup: Setup, name: str, flag: bool | None) -> None:
    """Decide whether this node may run the recipe's reward code, asking the owner if need be. `flag` is --trust-code."""
    from p2prl.cli.swarm.consent import is_interactive
    from p2prl.founder_code.consent import may_score
    from p2prl.operations.consent import settle_consent

    recipe = setup.recipe
    # Whether this is the reward code of the recipe that the user typed.
    is_named = setup.named is not None and setup.named.reward.hash == recipe.reward.hash
    is_unattended = recipe.is_successor and not is_named
    if is_unattended:  # --trust-code in a script doesn't cover code that a successor added later
        name = ""
        flag = None if flag else flag
    if recipe.is_outdated and flag is None:
        return
    if not recipe.has_reward_code or (flag is None and setup.settings.node.role not in ("full", "learner")):
        return
    if flag is None and not may_score(recipe, home) and _is_volunteer(home, setup):
        return
    if is_unattended and flag is None and not is_interactive():
        has_consent = may_score(recipe, home)
    else:
        has_consent = settle_consent(
            home, recipe, name, flag, setup.settings, Terminal(CONSENT_S if is_unattended else None)
        )
    if not has_consent:
        how = f"{home.command} recipe follow --trust-code" if is_unattended else "--trust-code"
        leading = "" if _is_volunteer(home, setup) else f" To let it lead too: {how}"
        echo(
            f"This node does not run the swarm's reward code: it generates rollouts, and learners score them.{leading}",
            err=True,
        )


def _is_volunteer(home: Home, setup: Setup) -> bool:
    """Whether the swarm is public, and nothing suggests that this node is one of its learners."""
    from p2prl.core.roster import Rosters
    from p2prl.core.runs import last_run
    from p2prl.core.swarm_key import open_identity
    from p2prl.runtime.clock import SystemClock

    if not setup.recipe.learner.founder or setup.settings.node.role == "learner":
        return False
    # A successor's roster may not be here yet, so that of the recipe before it counts too.
    before = last_run(home)
    related = [setup.recipe, *([before[0]] if before and before[0].root_id == setup.recipe.root_id else [])]
    return not any(
        Rosters(each, home.of(each.swarm_id).roster, SystemClock()).names(open_identity(home, each)[0].peer_id)
        for each in related
    )


class _Runner:
    """Runs one node after the other in a home: a swarm's successors, and swarms that the owner chooses on the page."""

    def __init__(self, home: Home, overrides: tuple[str, ...], parent_pipe: int | None) -> None:
        self._home = home
        self._overrides = overrides
        self._parent_pipe = parent_pipe
        self._failure: StartFailure | None = None
        self._has_started = False  # the current node
        self._is_stopped = False  # by a signal

    def run(self, setup: Setup) -> None:
        while True:
            self._has_started = False
            try:
                node = asyncio.run(self._serve(setup))
            except P2prlError as error:
                setup = self._fall_back(setup, error)
                continue
            if self._is_stopped or not (node.is_switching or node.control.next_swarm):
                return
            setup = self._next(setup, node)
            del node
            gc.collect()  # its objects form cycles, and are too old for the frequent collections

    def _next(self, setup: Setup, node: Node) -> Setup:
        """Return the setup of the next node: for a successor, or for the swarm that the owner chose on the web page."""
        from p2prl.cli.swarm.join import set_up
        from p2prl.node.node import known_addresses

        if node.is_switching:
            web_port, peer_port = node.ports  # reused, so that open pages and offline members still find the node
            self._overrides += (f"web.port={web_port}", *([f"swarm.port={peer_port}"] if peer_port else ()))
            setup = self._chosen(setup)
            join_addresses = {"join": (*setup.settings.swarm.join, *known_addresses(self._home, setup.recipe))}
            fetch_settings = setup.settings.model_copy(
                update={"swarm": setup.settings.swarm.model_copy(update=join_addresses)}
            )
            with contextlib.suppress(ConfigError):  # its packages are missing: the start will say so
                _settle_reward_code(self._home, setup._replace(settings=fetch_settings), "", None)
            return setup
        try:
            return set_up(self._home, node.control.next_swarm, self._overrides)
        except P2prlError as error:
            echo(f"can't join that swarm: {error}. The node goes on with the one before", err=True)
            return setup

    def _chosen(self, setup: Setup) -> Setup:
        """Return the setup for the recipe that the home has chosen in this lineage."""
        from p2prl import config
        from p2prl.cli.swarm.join import Setup
        from p2prl.core.lineage import Lineage

        joins = f"swarm.join={list(setup.settings.swarm.join)}"
        settings, origins = config.load(self._home.config_file, os.environ, (*self._overrides, joins))
        recipe, text = Lineage(setup.recipe, self._home).chosen() or (setup.recipe, setup.text)
        return Setup(settings, origins, recipe, text)

    def _fall_back(self, setup: Setup, error: P2prlError) -> Setup:
        """After a successor failed to start, return to the recipe that ran before it. Raises any other `error` again."""
        from p2prl.core.lineage import Lineage
        from p2prl.core.runs import last_run
        from p2prl.node.succession import StartFailure

        before = last_run(self._home)
        recipe = setup.recipe
        is_related = (
            before is not None and before[0].root_id == recipe.root_id and before[0].swarm_id != recipe.swarm_id
        )
        if before is None or not is_related or self._has_started or self._is_stopped or isinstance(error, HomeLocked):
            raise error
        times = self._failure.times + 1 if self._failure and self._failure.swarm == recipe.swarm_id else 1
        self._failure = StartFailure(swarm=recipe.swarm_id, why=str(error), times=times)
        echo(f"can't start the successor {recipe.swarm_id.hex()[:8]}: {error}. Back to the swarm before it", err=True)
        Lineage(before[0], self._home).choose(before[0].swarm_id, by_owner=False)
        return setup._replace(recipe=before[0], text=before[1])

    async def _serve(self, setup: Setup) -> Node:
        """Run a node to its end."""
        from p2prl.cli.swarm.join import check_swarm, list_swarms, search_swarms
        from p2prl.node.node import open_node
        from p2prl.node.status.control import Launcher
        from p2prl.peers.recipe_exchange import serve_recipe
        from p2prl.recipe import title_of

        home = self._home
        launcher = Launcher(
            recipe_title=title_of(setup.text),
            setting_origins=setup.origins,
            list_swarms=partial(list_swarms, home),
            search_swarms=partial(search_swarms, home, setup.settings),
            check_swarm=partial(check_swarm, home, setup.settings),
        )
        node = await open_node(home, setup.settings, setup.recipe, launcher)
        context = node.stores.context
        serve_recipe(context, setup.text)
        node.loops.succession.failure = self._failure
        node.on_started = partial(self._on_started, setup, node)
        _introduce(home, node)
        loop = asyncio.get_running_loop()
        signals: list[int] = []

        def stop(number: int) -> None:
            self._is_stopped = True
            signals.append(number)
            node.stop()

        def hang_up() -> None:
            _silence_terminal()
            if not signals:  # the shell and the kernel may each send one
                context.log.warning("the terminal was closed, so the node stops", fix=f"{home.command} service install")
                stop(signal.SIGHUP)

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop, number)
        if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # as under nohup
            loop.add_signal_handler(signal.SIGHUP, hang_up)
        if self._parent_pipe is not None:
            os.set_blocking(self._parent_pipe, False)
            loop.add_reader(self._parent_pipe, _on_parent_pipe, loop, self._parent_pipe, node)
        try:
            await node.run()
        finally:
            if self._parent_pipe is not None and not node.is_switching:
                _remove_demo(home.state.parent)
        if len(signals) > 1:
            raise click.exceptions.Exit(INTERRUPTED)  # work in progress was given up
        return node

    def _on_started(self, setup: Setup, node: Node) -> None:
        from p2prl.core.runs import remember_run
        from p2prl.node.startup.inheritance import delete_earlier_weights

        self._has_started = True
        with contextlib.suppress(StoreError):  # a full disk: the node says so itself
            remember_run(self._home, setup.recipe, setup.text)
        context = node.stores.context
        for earlier in delete_earlier_weights(setup.recipe, self._home, context.me):
            text = "deleted this worker's copy of an earlier recipe's weights; the swarm's learners keep theirs"
            context.log.info(text, swarm=earlier.swarm_id.hex()[:8])


def _introduce(home: Home, node: Node) -> None:
    from p2prl.cli.recipe.plan import sharing_text, short_text
    from p2prl.cli.swarm.founder import describe_learners
    from p2prl.peers.invites import is_guest

    context = node.stores.context
    recipe = context.recipe
    has_joined = is_guest(home, (recipe.root_id, *context.lineage.links))
    echo(describe_learners(recipe, context.rosters, is_guest=has_joined), err=True)
    if node.plan is not None and not recipe.is_outdated:
        echo(short_text(node.plan), err=True)
        may_help = context.offers_to_help and (recipe.may_learn(context.me) or recipe.learner.members == "any")
        if has_joined and may_help and not recipe.learner.founder:  # a public swarm has asked already
            echo(sharing_text(recipe, node.plan, context.config.storage.cache), err=True)
    continuation = (
        f", which continues {recipe.parent.swarm[:8]} from version {recipe.start.step}" if recipe.is_successor else ""
    )
    echo(
        f"{context.name} is running the recipe {recipe.name} (swarm {recipe.swarm_id.hex()[:8]}){continuation}.\n"
        f"  see its page:   {home.command} web\n"
        f"  invite others:  {home.command} invite\n"
        f"  stop:           Ctrl-C, or {home.command} stop\n"
        f"Closing this terminal stops it too. To keep it running, stop it and type: {home.command} service install",
        err=True,
    )


def _silence_terminal() -> None:
    """Send output nowhere from now on, since writing to a closed terminal fails."""
    with open(os.devnull, "wb") as nowhere:
        for descriptor in (1, 2):
            if stat.S_ISCHR(os.fstat(descriptor).st_mode):
                os.dup2(nowhere.fileno(), descriptor)


@contextlib.contextmanager
def _ending_with_parent(pipe: int, home: Home) -> Iterator[None]:
    """Exit if the pipe closes within the block, in which a node may wait for ever for a member to admit it."""

    def check(*_: object) -> None:
        if select.select([pipe], [], [], 0)[0]:
            signal.setitimer(signal.ITIMER_REAL, 0)
            raise SystemExit(0)

    before = signal.signal(signal.SIGALRM, check)
    signal.setitimer(signal.ITIMER_REAL, 1.0, 1.0)
    try:
        yield
    except SystemExit:
        _remove_demo(home.state.parent)
        raise
    finally:
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, before)


def _on_parent_pipe(loop: asyncio.AbstractEventLoop, pipe: int, node: Node) -> None:
    if not os.read(pipe, 1):
        loop.remove_reader(pipe)
        node.stop(0.0)


def _remove_demo(home: Path) -> None:
    """Remove a demo node's home, and with the last one the demo's folder: the demo itself may have been killed."""
    shutil.rmtree(home, ignore_errors=True)
    if home.parent.name.startswith("p2prl-demo-") and not any(home.parent.glob("node*")):
        shutil.rmtree(home.parent, ignore_errors=True)
