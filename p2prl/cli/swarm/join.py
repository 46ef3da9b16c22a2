"""Finds the swarm that `p2prl run` joins: by an invite, by its name, or from a list of those online.

Public swarms are known by their cards, which are listings signed by the swarm's founder. If the run has moved on to a
successor (a changed recipe that continues it), the node joins that. A run's lineage is its first recipe, whose id is
`root_id`, and the signed successors (`links`). The home is the node's data directory.
"""

import asyncio
import os
import shlex
import sys
import time
from functools import partial
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from p2prl import config as configs
from p2prl import recipe as recipes
from p2prl.cli.options import choose_recipe
from p2prl.cli.render import echo, sanitise, size
from p2prl.cli.swarm.consent import announce_resource_use, is_interactive
from p2prl.cli.swarm.founder import open_committee_clause
from p2prl.cli.swarm.ipfs import TO_BE_FOUND, TO_JOIN, TO_SEARCH, offer_ipfs, record_flag
from p2prl.cli.terminal import Terminal
from p2prl.config import NodeConfig
from p2prl.core.gate import Gate
from p2prl.core.lineage import Lineage, VerifiedSuccessor, current_recipe
from p2prl.core.members import Admission
from p2prl.core.runs import last_run, recipe_to_run, remember_run, same_successor
from p2prl.errors import ConfigError, P2prlError, PeerError, WrongSwarm
from p2prl.network.addresses import check, is_public, tcp_endpoint
from p2prl.network.meeting import Meeting
from p2prl.network.transport import Transport
from p2prl.node.storage.stored_versions import versions_of
from p2prl.operations.members.admission import join_or_found
from p2prl.operations.new_home import create_home
from p2prl.operations.runs.restart import check_no_restart, newest_step, repeat_notice, restart_warning
from p2prl.operations.upgrade import check_may_begin
from p2prl.peers import recipe_exchange
from p2prl.peers.cards import Cards, choose
from p2prl.peers.invites import Invite, is_invite, joined_recipe, parse_invite
from p2prl.peers.lineage_exchange import fetch_lineage
from p2prl.peers.meeting import (
    consent,
    keep_secret,
    known_secret,
    meeting_for,
    remember_servers,
    save_consent,
    why_never,
)
from p2prl.peers.ownership import take_ticket
from p2prl.peers.reach import MAX_ASKED, describe_reach
from p2prl.planning.footprint import Pace
from p2prl.recipe import Recipe
from p2prl.records import Roster
from p2prl.runtime import codec
from p2prl.runtime.clock import utc_date
from p2prl.runtime.identity import Identity, unique_name
from p2prl.runtime.paths import Home, replace_file
from p2prl.runtime.tempdir import TempFolder
from p2prl.runtime.text import escape, truncate
from p2prl.telemetry.status import SwarmRow

CAN_REACH = "can reach this machine"
MAX_TASK_CHARS = 200


class JoinTarget(msgspec.Struct, frozen=True):
    """A swarm and its peers' addresses. `founder` is the key that its recipe must name; "" if only an invite is known."""

    invite: Invite
    founder: str = ""
    task: str = ""  # These are the founder's words on the swarm's card.


class Setup(NamedTuple):
    """Settings and recipe of a node at its start. `origins`: where each setting came from. `text`: the recipe's TOML.

    `named` is the recipe that the user named, of which `recipe` may be a successor; None if the user named none.
    """

    settings: NodeConfig
    origins: dict[str, str]
    recipe: Recipe
    text: str
    named: Recipe | None = None


class _Fetched(NamedTuple):
    """What a member says before a first join. `reach`: whether it can reach this machine. `current`: the recipe it runs."""

    text: str
    reach: str = "not known yet"
    current: Recipe | None = None
    links: tuple[VerifiedSuccessor, ...] = ()
    pace: Pace | None = None
    need: str = ""  # This says whether the swarm needs help.


def set_up(
    home: Home,
    name: str,
    overrides: tuple[str, ...],
    *,
    may_ask: bool = False,
    is_confirmed: bool = False,
    ipfs: bool | None = None,
) -> Setup:
    """Find the swarm or recipe that `name` means, "" for the last one, and make the home ready for it.

    `may_ask`: whether a user in a terminal is offered limits before the first work for a public swarm, and the IPFS
    network where a swarm meets there. `is_confirmed` is --yes, and `ipfs` is the answer of --ipfs or --no-ipfs.
    """
    settings, origins = configs.load(home.config_file, os.environ, overrides)
    record_flag(home, settings, ipfs)
    name = name or settings.node.recipe
    if target := find_join_target(home, name, settings):
        name = join_swarm(home, target, settings, may_ask=may_ask)
        overrides += (f"swarm.join={[*settings.swarm.join, *target.invite.peers]}",)
        settings, origins = configs.load(home.config_file, os.environ, overrides)
    recipe, text = recipe_to_run(home, name) if name else choose_recipe(home, name)
    named = recipe if name else None
    if name and not target:
        recipe, text = same_successor(home, recipe) or (recipe, text)
        if not newest_step(home, recipe):
            check_may_begin(home, name, recipe)
        if not is_confirmed and not (may_ask and is_interactive()):
            check_no_restart(home, name, recipe)
        warn_of_restart(home, name, recipe, may_ask=may_ask)
    lineage = Lineage(recipe, home)
    chosen = lineage.chosen()  # the recipe of this lineage that the home has moved on to, if any
    recipe, text = current_recipe(home, recipe, text) if name else chosen or (recipe, text)
    create_home(home, Terminal())  # not before: a mistyped recipe must leave no home behind
    if recipe.invite_only and not target:
        key = recipes.find_key(name, (home.recipes,)) if name else b""
        join_or_found(home, recipe, key, settings, Terminal(), is_confirmed=is_confirmed)
    if (chosen or recipe.is_successor) and (chosen is None or chosen[0].swarm_id != recipe.swarm_id):
        lineage.choose(recipe.swarm_id, by_owner=True)
    before = last_run(home)
    if before is not None and not home.of(before[0].swarm_id).recipe_file.exists():  # an earlier release ran it
        remember_run(home, *before)
    # Within a lineage, `p2prl run` records the recipe only once it has started, so that it can fall back to the last one.
    if before is None or before[0].root_id != recipe.root_id:
        remember_run(home, recipe, text)
    return Setup(settings=settings, origins=origins, recipe=recipe, text=text, named=named)


def warn_of_restart(home: Home, name: str, recipe: Recipe, *, may_ask: bool) -> None:
    if notice := repeat_notice(home, recipe):
        echo(f"! {notice}", err=True)
    if warning := restart_warning(home, name, recipe):
        echo(f"! {warning}", err=True)
        if may_ask and is_interactive() and not click.confirm("Start from the base model?", default=False, err=True):
            raise click.Abort


def list_swarms(home: Home) -> list[SwarmRow]:
    """Return the public swarms that are known here."""
    from p2prl.cli.swarm.swarms import known_cards

    return [SwarmRow(name=listing.name, task=listing.card.task) for listing in known_cards(home)]


def search_swarms(home: Home, settings: NodeConfig) -> list[SwarmRow]:
    """Note the owner's consent, and return the swarms that are online, also those listed on IPFS. Raises ConfigError."""
    from p2prl.cli.swarm.swarms import progress, query_swarms

    if why := why_never(settings):
        raise ConfigError(f"this node does not use the IPFS network, since {why}")
    save_consent(home, True)
    failures: list[str] = []
    online = [swarm for swarm in query_swarms(home, settings, failures.append) if swarm.is_online]
    if failures and not online:
        raise ConfigError(failures[0])
    return [SwarmRow(name=swarm.listed.name, task=swarm.listed.card.task, state=progress(swarm)) for swarm in online]


def check_swarm(home: Home, settings: NodeConfig, name: str) -> None:
    """Raise ConfigError where `name` is no invite, swarm or recipe, or where joining needs an answer about IPFS first."""
    if (target := find_join_target(home, name)) is None:
        choose_recipe(home, name)
        return
    invite = target.invite
    agrees = consent(home, settings)
    if not invite.secret or agrees or any(map(is_public, invite.peers)) or (invite.peers and agrees is False):
        return
    remedy = f"To agree, run `{home.command} invite --ipfs`, and join again"
    if why := why_never(settings):
        remedy = f"It is off here, since {why}"
    elif invite.peers:
        remedy += ". If the swarm is in your own network, --no-ipfs does too"
    raise ConfigError(f"this swarm meets through the IPFS network, whose nodes see your IP address. {remedy}")


def find_join_target(home: Home, name: str, settings: NodeConfig | None = None) -> JoinTarget | None:
    """Resolve `name` to a remote swarm; None if it means a local recipe."""
    if is_invite(name):
        return JoinTarget(parse_invite(name))
    if "@" in name and not Path(name).is_file():
        from p2prl.cli.swarm.swarms import known_cards

        listed = choose(known_cards(home), name)
    elif not name and not home.last_recipe.is_file() and sys.stdin.isatty() and sys.stderr.isatty():
        listed = _ask_user(home, settings or NodeConfig())
    else:
        _refuse_half_a_name(home, name)
        return None
    if listed is None:
        return None
    Cards(home.cards).add(listed)  # among the user's own, which no flood of other cards displaces
    return JoinTarget(Invite(listed.swarm, listed.card.addresses, listed.secret), listed.founder, listed.card.task)


def _refuse_half_a_name(home: Home, name: str) -> None:
    """Raise ConfigError for a swarm's page, or for its name without the founder's, which anybody could have taken."""
    if name.lower().startswith(("http://", "https://")):
        raise ConfigError(
            f"that is the address of a page. Run the command that it shows, or get the swarm's name with: "
            f"{home.command} swarms add {shlex.quote(name)}"
        )
    if not name or os.path.isfile(name) or name in recipes.available((home.recipes,)):
        return
    from p2prl.cli.swarm.swarms import known_cards

    if names := sorted({listed.name for listed in known_cards(home) if listed.card.name == name}):
        commands = " or ".join(f"{home.command} run {shlex.quote(full_name)}" for full_name in names[:4])
        raise ConfigError(f"to join the swarm {name}, name its founder too: {commands}")


def _ask_user(home: Home, settings: NodeConfig):
    """Show the swarms that are online, and return the card of the chosen one; None where there is none."""
    from p2prl.cli.swarm.swarms import founders_known, known_cards, query_swarms

    if not known_cards(home):
        offer_ipfs(home, settings, TO_SEARCH)
    echo("Looking for public swarms ...", err=True)
    online = [swarm for swarm in query_swarms(home, settings) if swarm.is_online and swarm.num_learners]
    known = founders_known(home)
    if not online:
        return None
    for number, swarm in enumerate(online, 1):
        card = swarm.listed.card
        founder = swarm.listed.founder
        nodes = "1 node" if swarm.num_nodes == 1 else f"{swarm.num_nodes} nodes"
        echo(
            f"{number}  {card.name} by {unique_name(founder)}{' (ok)' if founder in known else ''}, {nodes}: {card.task}",
            err=True,
        )
    number = click.prompt("Which one do you want to join?", type=click.IntRange(1, len(online)), default=1, err=True)
    return online[number - 1].listed


def join_swarm(home: Home, target: JoinTarget, settings: NodeConfig, *, may_ask: bool = False) -> str:
    """Fetch the swarm's recipe if needed, and return its path. Before the first join, tell the user what joining involves."""
    invite = target.invite
    path = joined_recipe(home, invite.swarm_id)
    _settle_ipfs(home, invite, settings, may_ask=may_ask)
    known = recipe_exchange.known_recipe(invite, home)
    if known is None:
        with TempFolder() as folder:  # a mistyped invite must leave no key behind
            fetched = asyncio.run(
                _fetch(
                    Path(folder) / "identity",
                    target,
                    settings,
                    meeting_for(home, settings, invite.secret, invite.servers),
                )
            )
    else:
        fetched = _Fetched(known)
    recipe = recipes.parse(fetched.text, "its recipe")
    current = fetched.current or recipe
    if target.founder and recipe.learner.founder != target.founder:
        raise ConfigError("this card is not by the founder of its swarm. Ask for another one, or for an invite")
    if not path.exists():
        owner = invite.ticket.owner if invite.ticket else ""
        title = recipes.title_of(fetched.text)  # This is a comment, which the swarm's id does not cover.
        task = target.task or (title and f"a member says: {title}")
        need = fetched.need if current.learner.founder else ""  # A friend may also help with the gradients.
        echo(introduce(current, home, settings, fetched.reach, owner, task=task, need=need), err=True)
    create_home(home, Terminal())
    if current.invite_only:
        related = (recipe, *(link.parent for link in fetched.links), current)
        has_versions = any(versions_of(home, each, "").chain for each in related if each.invite_only)
        links = (*fetched.links, *Lineage(recipe, home).links.values())
        heirs = {link.signer for link in links if link.record.takes_over}
        take_ticket(home, current, invite.ticket, has_versions=has_versions, heirs=heirs)
    if recipe.learner.founder and not path.exists():
        announce_resource_use(current, home, settings, fetched.pace, may_ask=may_ask)
    home.recipes.mkdir(parents=True, exist_ok=True)
    lineage = Lineage(recipe, home)
    for link in fetched.links:
        lineage.add(link)
    if current.swarm_id != recipe.swarm_id:
        lineage.choose(current.swarm_id, by_owner=True)
    if invite.secret and not recipe.learner.founder:
        _take_secret(home, recipe, invite.secret)
    remember_servers(home, invite.servers)
    replace_file(home.of(invite.swarm_id).joined, b"")
    path.write_text(fetched.text, "utf-8")
    return str(path)


def _take_secret(home: Home, recipe: Recipe, secret: bytes) -> None:
    """Meet by an invite's secret from now on. Swarms with the same recipe share an id, so the home may have had another."""
    if (before := known_secret(home, recipe)) and before != secret and not recipe.invite_only:
        file = home.of(recipe.root_id).meeting_secret
        previous = file.with_suffix(".previous")
        replace_file(previous, before)
        echo(
            f"! This invite has another secret than this home had for {recipe.name}, so your earlier invites no longer lead "
            f"here through IPFS. To undo that, rename {previous} to {file.name}",
            err=True,
        )
    keep_secret(home, recipe, secret)


def _settle_ipfs(home: Home, invite: Invite, settings: NodeConfig, *, may_ask: bool) -> None:
    """Offer IPFS where a swarm meets there. Raises ConfigError if the owner declines and there is no other way in."""
    if not invite.secret or (offer_ipfs(home, settings, TO_JOIN) if may_ask else consent(home, settings)):
        return
    why = why_never(settings)
    remedy = f"it is off here, since {why}" if why else "to agree that its nodes see your IP address, add --ipfs"
    if not invite.peers and not settings.swarm.join:
        raise ConfigError(f"this swarm can only be found through the IPFS network: {remedy}")
    echo(f"Only the swarm's addresses are tried. It can also be found through the IPFS network: {remedy}.", err=True)


def introduce(
    recipe: Recipe, home: Home, settings: NodeConfig, reach: str, owner: str = "", *, task: str = "", need: str = ""
) -> str:
    """Describe what a swarm trains, who controls it, and what joining exposes and stores on this machine."""
    founder = recipe.learner.founder
    learners = recipe.learner.learners
    by = "only learners that the founder names" if founder else f"only {len(learners)} learners that the recipe names"
    friends = f"{unique_name(owner) if owner else 'none'}, it is a swarm among friends"
    ipfs = "  IPFS network:        used to meet members; its nodes see this machine's network address\n"
    may_share = recipe.plans_sharing and not founder and not learners and settings.node.role in ("full", "learner")
    sharing = "  this machine:        also computes and uploads gradients if it can, unless you add --role rollout\n"
    task = " ".join((task or recipe.environment.name).split())  # Padding could imitate a further line.
    helping = f"  is help needed:      {need}\n" if need else ""
    image_bytes = sum(recipe.image_files.values())
    images = f"  images:              a download of {size(image_bytes)}, once, which is stored here too\n"
    return (
        f"Joining the swarm {recipe.name}.\n"
        f"  model:               {sanitise(recipe.model.short_name)}\n"
        f"  task:                {truncate(escape(task), MAX_TASK_CHARS)}\n"
        f"{helping}"
        f"  founder:             {unique_name(founder) if founder else friends}\n"
        f"  who may train it:    {by + open_committee_clause(recipe) if founder or learners else 'every member'}\n"
        f"{sharing if may_share else ''}"
        "  other peers see:     this machine's network address, the node's name, the rollouts that it generates\n"
        f"{ipfs if consent(home, settings) else ''}"
        f"  stored here:         rollouts and versions of the model in {home.state} "
        f"(limited to {settings.storage.cache / 1e9:.3g} GB, besides the original model)\n"
        f"{images if image_bytes else ''}"
        f"  others can reach it: {reach}"
    )


async def _fetch(file: Path, target: JoinTarget, settings: NodeConfig, meeting: Meeting | None) -> _Fetched:
    from p2prl.node.node import make_transport
    from p2prl.node.public.swarm_news import ask_for_pace

    transport = make_transport(Identity.create(file), file, settings, target.invite.swarm_id)
    if target.invite.ticket:
        transport = Gate(transport, Admission(target.invite.ticket))
    if meeting is not None:
        await transport.use_meeting(meeting)
        echo("Looking for the swarm at its addresses, and on the IPFS network...", err=True)
    fetched = _Fetched("")

    async def ask(peer: str) -> None:
        nonlocal fetched
        sent = await transport.call(peer, recipe_exchange.METHOD, target.invite.swarm_id)
        recipe = recipes.parse(sent.decode("utf-8", "replace"), "its recipe")
        if recipe.swarm_id != target.invite.swarm_id:
            raise WrongSwarm("changed its recipe", peer=peer)
        current, links = await fetch_lineage(transport, peer, recipe)
        if target.founder:
            await check_learners(
                transport, peer, JoinTarget(Invite(current.swarm_id, target.invite.peers), target.founder)
            )
        pace, need = await ask_for_pace(transport, peer, current.swarm_id)
        fetched = _Fetched(
            "", reach=await describe_reach(transport, peer), current=current, links=tuple(links), pace=pace, need=need
        )

    patience_s = recipe_exchange.IPFS_PATIENCE_S if meeting else recipe_exchange.PATIENCE_S
    text = await recipe_exchange.fetch_recipe(transport, target.invite, partial(echo, err=True), patience_s, then=ask)
    return fetched._replace(text=text)


def peers_outside(home: Home, through: str | None) -> tuple[str, ...]:
    """Return peers for `check_reach`: those of `through`, an invite or an address, or else some of known public swarms."""
    from p2prl.cli.swarm.swarms import known_cards

    if through:
        return parse_invite(through).peers if is_invite(through) else (check(through),)
    first = (address for listing in known_cards(home) for address in listing.card.addresses[:1])
    return tuple(filter(is_public, first))[:MAX_ASKED]


def advise_on_reach(home: Home, addresses: tuple[str, ...], ipfs: bool | None) -> str:
    """Say how newcomers will reach a founder, who is offered IPFS unless one of these peers can reach the node's port."""
    settings, _ = configs.load(home.config_file, os.environ)
    record_flag(home, settings, ipfs)
    result = check_reach(home, addresses)
    is_reachable = f"{CAN_REACH}: yes" in result
    if consent(home, settings) if is_reachable else offer_ipfs(home, settings, TO_BE_FOUND):
        return (
            f"Keep your node running. Newcomers find it through the IPFS network. {result}\n"
            f"To list the swarm there for everybody, once it runs: {home.command} swarm card --list"
        )
    return (
        "Keep one node running at an address that everybody can reach. Newcomers join through it, and members behind "
        f"routers reach each other through it.\n{result}"
    )


def check_reach(home: Home, addresses: tuple[str, ...]) -> str:
    """Listen on the node's port for a moment, and say whether one of these peers can reach the port."""
    later = f"`{home.command} status` on that node says whether others can reach it, once a peer has joined."

    async def ask(file: Path) -> str:
        from p2prl.node.node import make_transport

        transport = make_transport(Identity.create(file), file, configs.load(home.config_file, os.environ, ())[0], b"")
        await transport.start()
        try:
            for report in await asyncio.gather(*map(transport.dial, addresses)):
                if report.peer:
                    reachability = await describe_reach(transport, report.peer)
                    return f"The peer at {tcp_endpoint(report.address)[0]} {CAN_REACH}: {reachability}."
            return f"No peer outside answers, so this machine's port was not tried. {later}"
        finally:
            await transport.stop()

    try:
        with TempFolder() as folder:
            return asyncio.run(ask(Path(folder) / "identity")) if addresses else later
    except P2prlError as error:
        return f"This machine's port was not tried: {error}. {later}"


async def check_learners(transport: Transport, peer: str, target: JoinTarget) -> None:
    """Raise ConfigError if all learners on the swarm's roster (the founder's signed list of them) have expired."""
    from p2prl.node.public.swarm_news import METHOD, News

    swarm = target.invite.swarm_id
    try:
        roster = codec.verify_record(
            codec.decode(await transport.call(peer, METHOD, swarm), News).roster, Roster, swarm
        )
    except PeerError:
        return  # the node asks other peers too
    until = max((learner.expires_at for learner in roster.record.learners), default=0)
    if roster.signer == target.founder and until <= time.time():
        raise ConfigError(
            f"nobody may train the model of this swarm since {utc_date(until)}, when its learners expired. Its founder "
            "can renew it: p2prl swarm roster --renew"
        )
