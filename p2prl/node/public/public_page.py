"""Writes a public swarm's static web page on its founder's machine, once or for as long as the node runs.

The page needs the swarm's card: a listing, signed by the founder, with the task and the addresses to join at.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

import msgspec

from p2prl.allocation.bottleneck import FINISHED, need_text, needs_workers
from p2prl.config import StorageSection
from p2prl.core.context import NodeContext
from p2prl.core.lineage import Lineage
from p2prl.errors import ConfigError, HubUnreachable, P2prlError, StoreError
from p2prl.evaluation.curves.curves import recipe_changes
from p2prl.models.shape import find_shape
from p2prl.node.contributors import read_contributors
from p2prl.node.curve import MAX_POINTS
from p2prl.node.storage.stored_versions import versions_of
from p2prl.peers.cards import Cards
from p2prl.peers.invites import Invite, invite_text
from p2prl.planning.demands import runs_completions
from p2prl.planning.footprint import Pace, measured_pace, usual_plan, worker_footprint
from p2prl.recipe import Recipe
from p2prl.runtime.identity import unique_name
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import PeerRow, Status, role_name
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import RECENT_VERSIONS
from p2prl.versions.chain.tree import first_last_rewards
from p2prl.web.swarm_chart import Chart
from p2prl.web.swarm_page import PREVIEW, Swarm, make_page, time_text

MAX_MEMBERS = 100
FIRST_WRITE_S = 30.0  # until the node knows its peers
WRITE_S = 300.0
NOTICE = "public_page"


class Site(msgspec.Struct, frozen=True):
    """Where the page goes, and the repository that it tells visitors to clone."""

    folder: str
    source: str = ""


def site_file(home: Home, recipe: Recipe) -> Path:
    """Return the file with the `Site` that a node keeps up to date. It stays the same when the run's recipe changes."""
    return home.state / f"public-page-{recipe.root_id.hex()[:16]}.json"


class Nodes(msgspec.Struct, frozen=True):
    named: Sequence[PeerRow] = ()
    num_online: int = 0
    need: str = ""  # This says whether more computers would help.


def nodes_of(status: Status, peers: Sequence[PeerRow]) -> Nodes:
    """Return a node and its named peers. Quarantined peers are left off the page."""
    node = status.node
    role = "resting" if status.state.now == "paused" else node.role
    own = PeerRow(
        peer_id=node.peer_id,
        name=node.name,
        role=role,
        is_unneeded=status.is_resting,
        is_helper=status.given.helper == "accepted",
        leader=status.swarm.role == "leader",
        run_groups=status.given.run_groups,
        run_share=status.given.run_groups / max(1, status.training.counted_groups),
    )
    return Nodes(
        [own, *(peer for peer in peers if peer.name and not peer.quarantined)],
        status.swarm.num_nodes,
        need_text(needs_workers(status.training.last)) if status.training.bottleneck else "",
    )


def remembered_nodes(home: Home, recipe: Recipe, own_id: str, own_name: str) -> Nodes:
    """Return the contributors that this home's node knew when it stopped."""
    saved = read_contributors(home, recipe.root_id)
    counts = saved.tally.counts()
    names = {peer: each.name for peer, each in saved.peers.items() if each.name} | {own_id: own_name}
    return Nodes(
        [
            PeerRow(name=name, presence="unknown", run_groups=num_groups, run_share=num_groups / saved.tally.total())
            for peer, name in names.items()
            if (num_groups := counts[short_peer_hash(peer)])
        ]
    )


def write_page(home: Home, recipe: Recipe, site: Site, nodes: Nodes) -> Swarm:
    """Write index.html and the preview image. Raises ConfigError without a valid swarm card, and StoreError."""
    swarm = _describe(home, recipe, site, nodes)
    files = {PREVIEW: Chart(swarm.steps, swarm.held_out).png()} if swarm.steps and swarm.url else {}
    files["index.html"] = make_page(swarm, time.time()).encode()
    folder = Path(site.folder)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in files.items():
            staged = folder / f".{name}.{os.getpid()}"
            staged.write_bytes(content)
            staged.chmod(0o644)  # a web server reads it as another user
            staged.replace(folder / name)
    except OSError as error:
        raise StoreError(f"can't write the page into {folder}: {error.strerror}. Name another folder") from None
    return swarm


async def keep_page_updated(
    context: NodeContext,
    status: Callable[[], Status],
    peers: Callable[[], Awaitable[list[PeerRow]]],
    has_new_card: asyncio.Event | None = None,
) -> None:
    """Rewrite the page that `p2prl swarm page --keep` named, if there is one."""
    file = site_file(context.home, context.recipe)
    has_new_card = has_new_card or asyncio.Event()
    await asyncio.sleep(FIRST_WRITE_S)
    while True:
        has_new_card.clear()
        try:
            if file.exists():
                site = msgspec.json.decode(file.read_bytes(), type=Site)
                nodes = nodes_of(status(), await peers())
                await asyncio.to_thread(write_page, context.home, context.recipe, site, nodes)
            context.log.clear(NOTICE)
        except (P2prlError, OSError, msgspec.DecodeError) as error:
            fix = f"then run `{context.home.command} swarm page DIR` with --keep or --no-keep"
            context.log.notice(NOTICE, f"the public page is not updated: {error}", fix)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(has_new_card.wait(), WRITE_S)


def _describe(home: Home, recipe: Recipe, site: Site, nodes: Nodes) -> Swarm:
    cards = [each for each in Cards(home.passed_cards).all(time.time()) if each.swarm == recipe.root_id]
    listed = next((each for each in cards if each.founder == recipe.learner.founder), None)
    if listed is None:
        raise ConfigError("this swarm has no card yet, or its card has expired. Sign one: p2prl swarm card")
    card = listed.card
    versions = versions_of(home, recipe, "")
    chain = versions.chain  # the signed record (manifest) of each version, oldest first
    rows = versions.curves(most=MAX_POINTS)
    ranked = sorted(nodes.named, key=lambda node: -node.run_groups)
    last = f", the last one on {time_text(chain[-1].published_at)}" if chain else ""
    return Swarm(
        name=recipe.name,
        full_name=listed.name,
        task=card.task,
        founder=unique_name(listed.founder),
        invite=invite_text(Invite(recipe.swarm_id, card.addresses, listed.secret)),
        card=listed.text,
        url=card.page,
        source=site.source,
        facts={
            "Model": card.model,
            "Steps": f"{versions.head.step:,}{last}",
            "Nodes": f"{nodes.num_online:,}" if nodes.num_online else "",
            "Help": FINISHED if versions.is_finished else nodes.need,
        },
        costs=_costs(home, recipe, measured_pace(chain[-RECENT_VERSIONS:], nodes.num_online)),
        runs_completions=runs_completions(recipe),
        members=[_member(node) for node in ranked[:MAX_MEMBERS]],
        steps=[(step, row["reward"]) for step, row in rows.items() if "reward" in row],
        held_out=[(step, row["eval_reward"]) for step, row in rows.items() if "eval_reward" in row],
        first_last=first_last_rewards(chain, reversed(chain), after_step=recipe.warm_start_step),
        changes=recipe_changes(Lineage(recipe, home)),
    )


def _member(node: PeerRow) -> tuple[str, str, str]:
    role = "offline" if node.is_absent else role_name(node)
    return node.name, role or "-", f"{node.run_groups:,} ({node.run_share or 0.0:.1%})"


def _costs(home: Home, recipe: Recipe, pace: Pace | None) -> dict[str, str]:
    software = "p2prl itself takes 1.6 GB, or 5.5 GB with an NVIDIA GPU."
    try:
        plan = usual_plan(recipe, find_shape(recipe.model.source, home.models))
    except ConfigError, HubUnreachable:
        return {"Disk": software, "Memory and traffic": "Your node estimates them before it joins."}
    footprint = worker_footprint(recipe, plan, pace, StorageSection().cache)
    return {
        "Memory": f"Without a GPU, {footprint.memory_text}.",
        "Disk": f"{software} The model and the node's records take {footprint.disk_text}.",
        "Wear on an SSD": f"On Linux, {footprint.wear_text}.",
        "Traffic": f"The model once, then {footprint.traffic}.",
    }
