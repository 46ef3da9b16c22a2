"""`p2prl swarm page`: write the swarm's web page, for any host that serves files.

In: the card, the versions in the home, the running node's list of peers. Out: DIR/index.html.
"""

import math
import os
import time
from pathlib import Path

import click

from p2prl.cli.client import Daemon
from p2prl.cli.founder import founded, recipe_option
from p2prl.cli.reading import home_of
from p2prl.cli.render import echo
from p2prl.cli.versions import read_versions
from p2prl.errors import ConfigError, NoDaemon
from p2prl.identity import unique_name
from p2prl.paths import Home
from p2prl.peers.cards import Cards
from p2prl.peers.invites import Invite, invite_text
from p2prl.records import Manifest
from p2prl.status import PeerRow, Status
from p2prl.versions.step_row import step_row
from p2prl.web.swarm_page import Point, Swarm, make_page, time_text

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
    cards = [each for each in Cards(home.passed_cards).all(now) if each.swarm == recipe.swarm_id]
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
        status, peers = daemon.read("/api/v1/status", Status), daemon.read("/api/v1/peers", list[PeerRow])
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
        step, reward = metrics.get("eval_step", math.nan), metrics.get("eval_reward", math.nan)
        if math.isfinite(step) and math.isfinite(reward):
            found[int(step)] = reward
    return sorted(found.items())
