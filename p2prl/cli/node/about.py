"""`p2prl id`, `paths` and `version`: show the node's identity, its folders and the installed versions.

Only `version --check` needs the daemon. Packages are looked up, never imported.
"""

import platform
from importlib.metadata import PackageNotFoundError
from importlib.metadata import version as version_of

import click

from p2prl import __version__
from p2prl.cli.options import choose_recipe, daemon_of, home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.runtime import releases
from p2prl.runtime.paths import LOCK_WAIT_S, Home
from p2prl.telemetry.status import PeerRow

PACKAGES = ("torch", "transformers", "hivemind")
# Shown beside paths. The folder "states" has full weights, and "blobs" has weight deltas.
NOTES = {
    "config": "back this up: it has your settings, data sets and reward code",
    "state": "back this up: it has your keys, your credit, and your runs' weights and optimisers",
    "cache": "safe to delete while the node is stopped",
    "identity": "your node's name; your credit needs the rest of state too",
    "founder": "if you have created a public swarm, back this up",
    "states": "versions of the model; export yours before you delete them",
    "blobs": "changes between versions",
    "models": "untrained models",
    "scratch": "safe to delete",
}


@click.command("id")
@click.argument("recipe", required=False)
@json_command
def show_id(ctx: click.Context, recipe: str | None, as_json: bool) -> None:
    """Show this node's peer id and name in the swarm of RECIPE.

    A node has a different id in each public swarm, so that the id does not reveal its other swarms. Without RECIPE,
    this uses the recipe that ran last.
    """
    from p2prl.core.swarm_key import open_identity
    from p2prl.runtime.identity import Identity  # cryptography takes a while to load

    home = home_of(ctx)
    if recipe or home.last_recipe.is_file():
        identity, file = open_identity(home, choose_recipe(home, recipe or "")[0])
    else:
        identity = Identity.load(home.identity)
        file = home.identity
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "peer_id": identity.peer_id, "name": identity.name, "file": str(file)})
    else:
        echo(f"{identity.peer_id}  {identity.name}")


@click.command()
@json_command
def paths(ctx: click.Context, as_json: bool) -> None:
    """Show where this node keeps its files."""
    home = home_of(ctx)
    notes = NOTES if _is_cache_spare(home) else NOTES | {"cache": "back this up too: it still has weights"}
    names = (
        "config",
        "config_file",
        "identity",
        "founder",
        "state",
        "datasets",
        "token",
        "node_file",
        "database",
        "checkpoints",
        "logs",
        "states",
        "blobs",
        "cache",
        "models",
        "scratch",
    )
    locations = {name: str(getattr(home, name)) for name in names}
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **locations})
        return
    for name, path in locations.items():
        echo(f"{name:<12} {path}" + (f"  ({notes[name]})" if name in notes else ""))


def _is_cache_spare(home: Home) -> bool:
    """Move an earlier release's weights out of the cache now, since the user may be about to make a backup."""
    from filelock import FileLock

    from p2prl.node.storage.relocation import relocate

    if not home.last_recipe.exists():
        return True
    try:
        with FileLock(home.lock, timeout=LOCK_WAIT_S):
            return not relocate(home)
    except OSError:  # a node runs
        return home.weights != home.cache


@click.command()
@click.option("--check", is_flag=True, help="Say whether peers of the running node have a newer release.")
@json_command
def version(ctx: click.Context, check: bool, as_json: bool) -> None:
    """Show the versions of p2prl, Python and the main packages."""
    if check:
        newer, num_peers = releases.newer(row.software for row in daemon_of(ctx).read("/api/v1/peers", list[PeerRow]))
        if wants_json(ctx, as_json):
            print_json({"schema": 1, "p2prl": __version__, "newer": newer, "num_peers": num_peers})
        elif newer:
            who = "1 peer runs" if num_peers == 1 else f"{num_peers} peers run"
            echo(f"{who} p2prl {newer}, this is {__version__}. To get it, {releases.UPDATE}")
        else:
            echo(f"no peer runs a newer release than this one, {__version__}")
        return
    versions = {
        "p2prl": __version__,
        "python": platform.python_version(),
        **{name: installed_version(name) for name in PACKAGES},
    }
    if wants_json(ctx, as_json):
        print_json({"schema": 1, **versions})
    else:
        echo("\n".join(f"{name:<13} {number or 'not installed'}" for name, number in versions.items()))


def installed_version(name: str) -> str:
    """Return a package's version, "" when it is missing."""
    try:
        return version_of(name)
    except PackageNotFoundError:
        return ""
