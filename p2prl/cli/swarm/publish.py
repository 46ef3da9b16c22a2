"""`p2prl swarm card`: sign a card, by which strangers find the swarm.

In: the founder's key, the recipe, the addresses of the running node. Out: a text for chats and web pages; the card in the
home, whose node passes it on.
"""

import math
import os
import re
import time
from pathlib import Path

import click

from p2prl.api.client import Daemon
from p2prl.cli.options import home_of, print_json, reading, wants_json
from p2prl.cli.render import echo
from p2prl.cli.swarm.founder import DAY_S, days_option, founded, founder_key, key_option, recipe_option
from p2prl.errors import ConfigError, NoDaemon, PeerError
from p2prl.network.addresses import check, is_public
from p2prl.node.stored_versions import read_versions
from p2prl.peers.cards import Card, Cards, read_card
from p2prl.peers.invites import Invite, invite_text
from p2prl.recipe import Recipe, title_of
from p2prl.records import Manifest
from p2prl.runtime import codec
from p2prl.runtime.identity import unique_name
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import PeerRow, Status, SwarmStatus
from p2prl.versions.chain.credit import step_row
from p2prl.web.swarm_page import Point, Swarm, make_page, time_text

MAX_ADDRESSES = 8
MEND = "Let the node's TCP port in at your router or firewall, and name the address there in swarm.address."


@click.command()
@click.option("--task", help="What the model learns, in a sentence. Default: the recipe's first sentence.")
@click.option("--page", default="", metavar="URL", help="The swarm's web page.")
@click.option("--address", "addresses", multiple=True, help="Where a node answers. Default: where this one does.")
@days_option
@recipe_option
@key_option
@reading
def card(
    ctx: click.Context, task: str | None, page: str, addresses: tuple[str, ...], days: int, name: str | None,
    key: Path | None, as_json: bool,
) -> None:  # fmt: skip
    """Print a card, by which strangers find the swarm.

    Put it on a web page or into a chat. Who has it types `p2prl swarms add CARD`. Your nodes pass it on, too. It shows what
    the model learns and some addresses, and must be renewed when these change.
    """
    home = home_of(ctx)
    recipe, text = founded(home, name)
    founder = founder_key(home, recipe, key)
    found = SwarmStatus() if addresses else _node(home, recipe)
    addresses = tuple(map(check, addresses)) or tuple(filter(is_public, found.addresses)) or found.addresses
    task = (title_of(text) or f"Learns {recipe.environment.name}.") if task is None else task
    now = time.time()
    made = Card(
        recipe.name, task[:200], _model(recipe.model.source),
        _memory(home, recipe), page, addresses[:MAX_ADDRESSES], int(now), int(now + days * DAY_S),
    )  # fmt: skip
    try:
        listed = read_card(codec.seal(made, founder, recipe.root_id), now)
    except PeerError as error:
        raise ConfigError(f"no such card can be made: {error}") from None
    Cards(home.passed_cards).add(listed)
    if wants_json(ctx, as_json):
        print_json({"schema": 1, "card": listed.text, "name": listed.name, "addresses": made.addresses})
        return
    echo(listed.text)
    echo(f"Who has this card types: p2prl swarms add CARD, then: p2prl run {listed.name}", err=True)
    if not any(map(is_public, made.addresses)):
        echo("All its addresses are in your own network, so nobody outside can join by it.", err=True)
    elif found.reachability == "no":
        echo(f"A peer outside tried these addresses in vain, so strangers can't join by them. {MEND}", err=True)
    elif found.reachability == "unknown":
        echo("No peer outside has tried these addresses yet. `p2prl status` says when one has.", err=True)


def _node(home: Home, recipe: Recipe) -> SwarmStatus:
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
    """Return the memory that writing answers takes on a CPU, about; 0 if the model is unknown here."""
    from p2prl.models.shape import find_shape
    from p2prl.planning.machine import CPU_OVERHEAD

    try:
        return 4 * find_shape(recipe.model.source, home.models).size + 2 * CPU_OVERHEAD
    except ConfigError:
        return 0


# `p2prl swarm page`: write the swarm's web page, for any host that serves files.

MAX_MEMBERS = 100


@click.command()
@click.argument("folder", metavar="DIR", type=click.Path(file_okay=False, path_type=Path))
@recipe_option
@click.pass_context
def page(ctx: click.Context, folder: Path, name: str | None) -> None:
    """Write the swarm's web page into DIR: what it learned, who takes part, how to join.

    It is one file without scripts. Any web host will do, also a free one for static pages. Write it again from time to
    time, for example with cron.
    """
    home = home_of(ctx)
    recipe, _ = founded(home, name)
    now = time.time()
    cards = [each for each in Cards(home.passed_cards).all(now) if each.swarm == recipe.root_id]
    listed = next((each for each in cards if each.founder == recipe.learner.founder), None)
    if listed is None:
        raise ConfigError("this swarm has no card yet, which says how to join. Sign one: p2prl swarm card")
    versions = read_versions(home)
    chain = versions.chain if versions.recipe == recipe else ()
    rows = [step_row(manifest) for manifest in chain]
    nodes = _members(home, recipe.swarm_id)
    num_versions, num_groups = (chain[-1].version.step, chain[-1].num_groups) if chain else (0, 0)
    facts = {
        "Model": listed.card.model,
        "Versions": f"{num_versions:,}" + (f", the last one on {time_text(rows[-1].at)}" if rows else ""),
        "Learned from": f"{num_groups:,} groups of answers",
        "Nodes": f"{len(nodes):,}" if nodes else "",
        "You need": f"{listed.card.memory_bytes / 1e9:.1f} GB of memory" if listed.card.memory_bytes else "",
    }
    text = make_page(
        Swarm(
            name=recipe.name,
            task=listed.card.task,
            founder=unique_name(listed.founder),
            invite=invite_text(Invite(recipe.swarm_id, listed.card.addresses)),
            card=listed.text,
            facts={name: value for name, value in facts.items() if value},
            members=nodes[:MAX_MEMBERS],
            steps=[(row.step, row.reward_mean) for row in rows if row.reward_mean is not None],
            held_out=_held_out(chain),
        ),
        now,
    )
    folder.mkdir(parents=True, exist_ok=True)
    staged = folder / f".index.{os.getpid()}"
    staged.write_text(text, "utf-8")
    staged.replace(folder / "index.html")
    echo(f"Wrote {folder / 'index.html'}. Whoever has its address can type: p2prl swarms add ADDRESS")


def _members(home: Home, swarm: bytes) -> list[tuple[str, str, str]]:
    """Return this node and its peers, those with the most accepted groups first; none while no node runs."""
    try:
        daemon = Daemon.find(home)
        status = daemon.read("/api/v1/status", Status)
        peers = daemon.read("/api/v1/peers", list[PeerRow])
    except NoDaemon:
        return []
    if status.swarm.id != swarm.hex():
        return []
    leads = status.swarm.role == "leader"
    rows = [(status.node.name, _role(status.node.role, leads), status.given.admitted)]
    rows += [(peer.name, _role(peer.role, peer.leader), peer.groups) for peer in peers if peer.name]
    return [(name, role, f"{number:,}") for name, role, number in sorted(rows, key=lambda row: -row[2])]


def _role(role: str, leads: bool) -> str:
    words = {"full": "writes answers", "rollout": "writes answers", "learner": "trains", "relay": "passes data on"}
    return "leads the training" if leads else (words | {"resting": "rests"}).get(role, "")


def _held_out(chain: tuple[Manifest, ...]) -> list[Point]:
    """Return the rewards on held-out tasks that learners published."""
    found: dict[int, float] = {}
    for metrics in (manifest.metrics for manifest in chain):
        step = metrics.get("eval_step", math.nan)
        reward = metrics.get("eval_reward", math.nan)
        if math.isfinite(step) and math.isfinite(reward):
            found[int(step)] = reward
    return sorted(found.items())
