"""`p2prl swarm helpers` and `swarm accept`: see which volunteers offer to compute gradients, and accept them."""

import shlex
from collections.abc import Sequence
from pathlib import Path

import click

from p2prl.api.client import Daemon, decode
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import device_text, echo, table
from p2prl.cli.swarm.founder import find_public_recipe, key_option, out_option, recipe_option, write_signed
from p2prl.core.helper_list import Helpers
from p2prl.core.runs import last_run
from p2prl.errors import ConfigError, P2prlError
from p2prl.leadership.make_roster import HELPERS_HEAD, to_text
from p2prl.operations.members.acceptance import accept_helpers, find_helper
from p2prl.operations.members.signing import founder_key
from p2prl.recipe import Recipe
from p2prl.runtime.identity import friendly_name, is_peer_id
from p2prl.runtime.paths import Home
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.runtime.text import counted, quote, truncate
from p2prl.telemetry.status import HelperRow, HelpersReport

MAX_NAME_CHARS = 20
RISK = "A dishonest helper can bend the model, since its gradients are only spot-checked. Accept people whom you trust."


@click.command()
@recipe_option
@json_command
def helpers(ctx: click.Context, name: str | None, as_json: bool) -> None:
    """List the helpers of a public swarm, and the volunteers who offer to be one.

    A helper computes gradients for the leader, which makes training faster. It can't lead, vote or publish.
    """
    home = home_of(ctx)
    recipe, _ = find_public_recipe(home, name)
    rows, is_running = list_helpers(home, recipe)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "recipe": recipe.name, "helpers": rows, "is_running": is_running})
        return
    echo(_table(rows, is_running) if rows else "This swarm has no helpers.")
    offers = [row.peer_id for row in rows if row.state == "offered"]
    if not is_running:
        echo("The swarm's node does not answer here, so no offers are known.")
    elif not offers:
        echo(f"No further volunteer offers to help. They can with: {FRIENDS_PROGRAM} limits --helper yes")
    elif home.founder.exists():
        echo(
            f"{RISK}\nTo accept some: {home.command} swarm accept NAME...    Or all: {home.command} swarm accept --all"
        )
    else:
        command = (
            f"{FRIENDS_PROGRAM} swarm accept {shlex.join(offers)} --recipe {shlex.quote(recipe.name)} "
            "--key FILE --out helpers.txt"
        )
        echo(f"{RISK}\nThe founder accepts them all with this, on the computer that has the key:\n  {command}")


def list_helpers(home: Home, recipe: Recipe) -> tuple[tuple[HelperRow, ...], bool]:
    """Return the helpers and the offers, and whether this swarm's node is running. Only that knows of offers."""
    running = last_run(home)
    if running is not None and running[0].root_id == recipe.root_id:
        try:
            return decode(Daemon.find(home).get("/api/v1/helpers"), HelpersReport).helpers, True
        except P2prlError:  # A node that hangs must not keep the founder from revoking.
            pass
    accepted = sorted(Helpers(recipe, home).accepted)
    return tuple(HelperRow(peer_id=peer, name=friendly_name(peer), state="accepted") for peer in accepted), False


def _table(rows: Sequence[HelperRow], is_running: bool) -> str:
    def state(row: HelperRow) -> str:
        return "away" if is_running and row.state == "accepted" and not row.is_offering else row.state

    cells = [
        (
            truncate(row.name, MAX_NAME_CHARS),
            state(row),
            device_text(row.accelerator_bytes),
            row.run_groups,
            row.peer_id,
        )
        for row in rows
    ]
    return table(("NAME", "STATE", "DEVICE", "GROUPS", "ID"), cells, [3])


@click.command()
@click.argument("peers", nargs=-1, metavar="[PEER]...")
@click.option(
    "--all", "accepts_all", is_flag=True, help="Accept every volunteer who offers it now, unless you revoked it."
)
@recipe_option
@key_option
@out_option
@click.pass_context
def accept(
    ctx: click.Context, peers: tuple[str, ...], accepts_all: bool, name: str | None, key: Path | None, out: Path | None
) -> None:
    """Accept volunteers as helpers, who compute gradients for the leader.

    PEER is a name or an id that `p2prl swarm helpers` lists. `p2prl swarm revoke` ends a helper's permission.
    """
    home = home_of(ctx)
    recipe, _ = find_public_recipe(home, name)
    if not peers and not accepts_all:
        raise ConfigError(
            f"name the volunteers to accept, or add --all. To list the offers: {home.command} swarm helpers"
        )
    founder = founder_key(home, recipe, key)
    rows, is_running = list_helpers(home, recipe)
    chosen = {_peer_of(home, rows, typed) for typed in peers}
    chosen |= {row.peer_id for row in rows if accepts_all and row.state == "offered"}
    if not chosen:
        why = "no further volunteer offers to help" if is_running else "only the swarm's running node knows of offers"
        raise ConfigError(f"there is nobody to accept: {why}")
    signed = accept_helpers(home, recipe, founder, chosen)
    show_signed_helpers(signed)
    if out is not None:
        write_signed(out, to_text(signed.signed, HELPERS_HEAD))
    echo(f"Accepted {counted(len(chosen), 'helper')}. {RISK}")


def _peer_of(home: Home, rows: Sequence[HelperRow], typed: str) -> str:
    if peer := typed if is_peer_id(typed) else find_helper(rows, typed):
        return peer
    raise ConfigError(
        f"{quote(typed)} is no peer id, and no such volunteer offers to help. See: {home.command} swarm helpers"
    )


def show_signed_helpers(signed: Helpers) -> None:
    text = f"Signed a list of {counted(len(signed.accepted), 'helper')}. While your node runs, it passes the list on."
    echo(text, err=True)
