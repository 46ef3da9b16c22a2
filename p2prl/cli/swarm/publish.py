"""`p2prl swarm card` and `swarm page`: advertise a public swarm, by a signed listing (its card) or by a web page."""

import contextlib
import os
import re
import shlex
import subprocess
import time
from pathlib import Path

import click
import msgspec

from p2prl import config as configs
from p2prl.api.client import Daemon
from p2prl.api.node import attach
from p2prl.cli.options import home_of, json_command, print_json, wants_json
from p2prl.cli.render import echo
from p2prl.cli.swarm.founder import DAY_S, days_option, find_public_recipe, key_option, recipe_option
from p2prl.cli.swarm.ipfs import TO_BE_FOUND, offer_ipfs
from p2prl.errors import ConfigError, NoDaemon, PeerError
from p2prl.network.addresses import check, is_public, needs_ip6
from p2prl.node.contributors import read_contributors
from p2prl.node.public.public_page import WRITE_S, Nodes, Site, nodes_of, remembered_nodes, site_file, write_page
from p2prl.operations.members.signing import founder_key
from p2prl.peers.cards import MAX_ADDRESSES, Card, Cards, read_card, swarm_card
from p2prl.peers.meeting import consent, why_never
from p2prl.recipe import Recipe, title_of
from p2prl.runtime import codec
from p2prl.runtime.paths import Home, replace_file
from p2prl.runtime.program import FRIENDS_PROGRAM
from p2prl.telemetry.status import Status, SwarmStatus

CHECKOUT = Path(__file__).parents[3]
REPOSITORY = re.compile(r"https://[\w.-]+(:\d+)?/[\w./~%+-]+")  # no user, password or query: it is published
IPFS_ADVICE = "To be found without an open port, run `p2prl invite --ipfs`, and sign the card again."
PORT_ADVICE = "Open the node's TCP port in your router or firewall, and set swarm.address to your public address."


@click.command()
@click.option("--task", help="What the model learns, in a sentence. Default: as before, or the recipe's title.")
@click.option("--page", metavar="URL", help="The swarm's web page; '' removes it. Default: as before.")
@click.option("--address", "addresses", multiple=True, help="An address to join at. Default: those of this node.")
@click.option(
    "--list/--no-list",
    "is_listed",
    default=None,
    help="List the swarm on the IPFS network, where anybody can search for it. Default: as on the last card, else no.",
)
@days_option
@recipe_option
@key_option
@json_command
def card(
    ctx: click.Context, task: str | None, page: str | None, addresses: tuple[str, ...], days: int, name: str | None,
    key: Path | None, is_listed: bool | None, as_json: bool,
) -> None:  # fmt: skip
    """Print the swarm's card, a signed listing by which strangers find the swarm.

    Put it on a web page or into a chat. Anyone with the card can run `p2prl swarms add CARD`, and your nodes pass it on
    too. It says what the model learns and where to join, and your node signs it again when its address changes.
    """
    home = home_of(ctx)
    recipe, text = find_public_recipe(home, name)
    founder = founder_key(home, recipe, key)
    status = SwarmStatus() if addresses else _swarm_status(home, recipe)
    last = swarm_card(home, recipe, 0.0)  # even if it has expired
    before = last and last.card
    meets_on_ipfs, is_listed = _ipfs_choices(home, before, status, is_listed)
    private = () if meets_on_ipfs else status.addresses
    addresses = tuple(map(check, addresses)) or tuple(filter(is_public, status.addresses)) or private
    if is_listed and not all(map(is_public, addresses)):
        raise ConfigError("a listed card can't hold private addresses, since searches skip it then. Leave them out")
    if task is None:
        task = before.task if before else title_of(text) or f"Learns {recipe.environment.name}."
    if page is None:
        page = before.page if before else ""
    now = time.time()
    record = Card(
        name=recipe.name,
        task=task[:200],
        model=_model(recipe.model.source),
        memory_bytes=_memory(home, recipe),
        page=page,
        addresses=addresses[:MAX_ADDRESSES],
        made_at=max(int(now), before.made_at + 1 if before else 0),  # nodes keep only the later of two cards
        expires_at=int(now + days * DAY_S),
        meets_on_ipfs=meets_on_ipfs,
        is_listed=is_listed,
    )
    try:
        # Signed for the id of the run's first recipe, so that the card outlasts recipe changes.
        listed = read_card(codec.sign_record(record, founder, recipe.root_id), now)
    except PeerError as error:
        raise ConfigError(f"no such card can be made: {error}") from None
    Cards(home.passed_cards).add(listed)  # the cards that the node shares with its peers
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "card": listed.text, "name": listed.name, "addresses": record.addresses})
        return
    echo(listed.text)
    join = f"{FRIENDS_PROGRAM} run {shlex.quote(listed.name)}"
    echo(f"Anyone with this card can run: {FRIENDS_PROGRAM} swarms add CARD, then: {join}", err=True)
    if meets_on_ipfs:
        listing = "`p2prl swarms --ipfs` lists it while your node runs" if is_listed else "To list it there, add --list"
        echo(f"It works through the IPFS network, whatever your address. {listing}.", err=True)
    elif not any(map(is_public, record.addresses)):
        echo(f"All its addresses are in your own network, so nobody outside can join with it. {IPFS_ADVICE}", err=True)
    elif needs_ip6(record.addresses):
        echo(f"It works only for those with IPv6, and only if your router lets the port in. {IPFS_ADVICE}", err=True)
    elif status.reachability == "no":
        echo(f"A peer outside could not reach these addresses, so strangers can't join. {PORT_ADVICE}", err=True)
    elif status.reachability == "unknown":
        echo("No peer outside has tried these addresses yet. `p2prl status` says when one has.", err=True)


def _ipfs_choices(home: Home, before: Card | None, status: SwarmStatus, is_listed: bool | None) -> tuple[bool, bool]:
    """Return whether the card leads to the IPFS network, and whether it is listed there. Raises ConfigError."""
    settings, _ = configs.load(home.config_file, os.environ)
    is_in_use = status.ipfs not in ("off", "undecided")  # the running node may have settings of its own
    meets = is_in_use or bool(offer_ipfs(home, settings, TO_BE_FOUND) if is_listed else consent(home, settings))
    if is_listed and not meets:
        why = why_never(settings)
        remedy = f"it is off here, since {why}" if why else f"agree to it first: {home.command} invite --ipfs"
        raise ConfigError(f"a listed swarm uses the IPFS network; {remedy}")
    return meets, meets and (bool(before and before.is_listed) if is_listed is None else is_listed)


def _swarm_status(home: Home, recipe: Recipe) -> SwarmStatus:
    """Return what the running node says of the swarm."""
    try:
        swarm = Daemon.find(home).read("/api/v1/status", Status).swarm
    except NoDaemon:
        swarm = SwarmStatus()
    if swarm.id != recipe.swarm_id.hex() or not swarm.addresses:
        raise ConfigError(
            f"no node of {recipe.name} runs here. Start it first, or name a node's address with --address"
        )
    return swarm


def _model(source: str) -> str:
    """Return the short name of a model source: Qwen3-4B for hf:Qwen/Qwen3-4B@COMMIT."""
    return re.sub(r"^.*[:/]|(@|==).*$", "", source)[:64]


def _memory(home: Home, recipe: Recipe) -> int:
    """Estimate the memory that generation takes on a CPU; 0 if the model is unknown here."""
    from p2prl.models.shape import find_shape
    from p2prl.planning.footprint import usual_plan

    try:
        return usual_plan(recipe, find_shape(recipe.model.source, home.models)).engine_memory.total
    except ConfigError:
        return 0


@click.command()
@click.argument("folder", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@click.option(
    "--source", metavar="URL", help="The repository that visitors clone p2prl from. Default: this clone's origin."
)
@click.option("--keep/--no-keep", default=None, help="Whether your node keeps the page up to date.")
@recipe_option
@click.pass_context
def page(ctx: click.Context, folder: Path, source: str | None, keep: bool | None, name: str | None) -> None:
    """Write the swarm's web page into DIR: its progress, how to join, and what that costs and risks.

    Any host for static files can serve it.
    """
    if source and not REPOSITORY.fullmatch(source):
        raise ConfigError("--source must be like https://HOST/PATH, without a user or token, since the page shows it")
    home = home_of(ctx)
    recipe, _ = find_public_recipe(home, name)
    if keep is False:
        site_file(home, recipe).unlink(missing_ok=True)
        echo("The node no longer updates the page.")
    site = Site(folder=str(folder.absolute()), source=_origin() if source is None else source)
    written = write_page(home, recipe, site, _nodes(home, recipe))
    echo(f"Wrote {folder / 'index.html'}. Anyone with its web address can run: p2prl swarms add ADDRESS")
    if keep:
        replace_file(site_file(home, recipe), msgspec.json.encode(site))
        echo(f"While this home's node runs, it updates the page every {WRITE_S / 60:.0f} minutes.")
    if site.source:
        echo(f"It tells visitors to clone {site.source}", err=True)
    else:
        echo("! It has no install command. Name a repository that visitors can clone: --source URL", err=True)
    if not written.url:
        echo("For a shorter join command and an image in link previews: p2prl swarm card --page ADDRESS", err=True)


def _origin() -> str:
    """Return the address that this p2prl was cloned from, if it can be published; else ""."""
    command = ["git", "config", "--file", CHECKOUT / ".git" / "config", "remote.origin.url"]
    try:
        url = subprocess.run(command, capture_output=True, text=True, check=False).stdout.strip()
    except OSError:
        return ""
    return url if REPOSITORY.fullmatch(url) else ""


def _nodes(home: Home, recipe: Recipe) -> Nodes:
    """Return this node and its peers; if no node of this swarm runs here, the contributors that it knew last."""
    from p2prl.core.swarm_key import open_identity

    with contextlib.suppress(NoDaemon):
        node = attach(home)
        status = node.status()
        if status.swarm.id == recipe.swarm_id.hex():
            return nodes_of(status, node.peers())
    if not read_contributors(home, recipe.root_id).tally.total():
        return Nodes()
    identity, _ = open_identity(home, recipe)
    settings, _ = configs.load(home.config_file, os.environ)
    return remembered_nodes(home, recipe, identity.peer_id, settings.node.name or identity.name)
