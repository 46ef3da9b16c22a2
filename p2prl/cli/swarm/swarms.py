"""`p2prl swarms`: list public swarms, check which are online, and add swarm cards (listings signed by a founder)."""

import asyncio
import http.client
import os
import shlex
import time
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path

import click

from p2prl import config as configs
from p2prl import recipe as recipes
from p2prl.allocation.bottleneck import FINISHED, need_text
from p2prl.cli.options import home_of, json_option, print_json, wants_json
from p2prl.cli.render import echo, format_duration, reward, size, table
from p2prl.cli.swarm.ipfs import TO_SEARCH, ipfs_option, offer_ipfs, record_flag
from p2prl.config import NodeConfig
from p2prl.errors import ConfigError
from p2prl.network.meeting import LISTING, Meeting
from p2prl.node.public.swarm_news import SwarmReply, ask_swarms
from p2prl.node.public.swarm_search import SEARCH_S, search_swarms
from p2prl.peers.cards import HEAD, MAX_TEXT_BYTES, Cards, VerifiedCard, bundled_cards, cards_in
from p2prl.peers.meeting import consent, meeting_for, why_never
from p2prl.runtime.identity import Identity, unique_name
from p2prl.runtime.paths import Home
from p2prl.runtime.tempdir import TempFolder
from p2prl.runtime.text import quote, truncate

MAX_ASKED = 32
DOWNLOAD_S = 10.0
HINT = "Add one with its card, or a page that holds one: {} swarms add CARD"


@click.group(invoke_without_command=True)
@ipfs_option
@json_option
@click.pass_context
def swarms(ctx: click.Context, ipfs: bool | None, as_json: bool) -> None:
    """List public swarms, and see which ones are online.

    This contacts each swarm at up to two of its addresses. If you agree, it also searches the IPFS network.
    (ok) marks founders whose swarms you joined before.
    """
    if ctx.invoked_subcommand is not None:
        return
    home = home_of(ctx)
    settings, _ = configs.load(home.config_file, os.environ)
    record_flag(home, settings, ipfs)
    may_ask = not known_cards(home) and not wants_json(ctx, as_json)
    searches = offer_ipfs(home, settings, TO_SEARCH) if may_ask else consent(home, settings)
    if searches:
        echo(f"Searching the IPFS network, for at most {SEARCH_S:.0f} s...", err=True)
    results = query_swarms(home, settings, lambda text: echo(f"! {text}", err=True))
    if wants_json(ctx, as_json):
        print_json([_facts(swarm) for swarm in results])
    elif not results:
        echo(f"No public swarm is known here yet. {HINT.format(home.command)}")
        if not searches and not why_never(settings):
            echo(f"Or search the IPFS network, whose nodes then see your IP address: {home.command} swarms --ipfs")
    else:
        echo(swarms_text(results, founders_known(home), time.time()))
        if online := [swarm for swarm in results if swarm.is_online]:
            echo(f"\nTo join: {home.command} run {shlex.quote(online[0].listed.name)}")


@swarms.command()
@click.argument("source", metavar="CARD")
@click.pass_context
def add(ctx: click.Context, source: str) -> None:
    """Add a swarm to your list. Give its card (its signed listing) as text, as a file, or as a web address."""
    home = home_of(ctx)
    for listed in cards_in(read_source(source), time.time()):
        home.create()
        Cards(home.cards).add(listed)
        echo(f"Added {listed.name}: {listed.card.task}\n  to join: {home.command} run {shlex.quote(listed.name)}")


def read_source(source: str) -> str:
    """Return the text at a source. Raises ConfigError."""
    if source.strip().startswith(HEAD):  # the prefix of a card's text
        return source
    try:
        if source.startswith(("http://", "https://")):
            with urllib.request.urlopen(source, timeout=DOWNLOAD_S) as reply:
                return reply.read(MAX_TEXT_BYTES).decode("utf-8", "replace")
        with Path(source).open("rb") as file:
            return file.read(MAX_TEXT_BYTES).decode("utf-8", "replace")
    except (OSError, ValueError, http.client.HTTPException) as error:
        reason = getattr(error, "reason", None) or getattr(error, "strerror", None) or error
        raise ConfigError(
            f"can't read {truncate(source, 200)!r}: {reason}. It must be a card, a file or a web address"
        ) from None


def known_cards(home: Home) -> list[VerifiedCard]:
    """Return the cards that are not out of date: the user's, the release's, those from peers, then those from IPFS."""
    now = time.time()
    cards = [*Cards(home.cards).all(now), *bundled_cards(now), *Cards(home.passed_cards).all(now)]
    cards += Cards(home.found_cards).all(now)
    newest = {
        (listing.swarm, listing.founder): listing for listing in sorted(cards, key=lambda listing: listing.card.made_at)
    }
    return [newest[key] for key in dict.fromkeys((listing.swarm, listing.founder) for listing in cards)]


def founders_known(home: Home) -> frozenset[str]:
    """Return the founders of the swarms whose recipes are in the home: those founded or joined here."""
    founders = set()
    for path in home.recipes.glob("*.toml"):
        try:
            founders.add(recipes.load(path).learner.founder)
        except ConfigError:
            continue
    return frozenset(founders - {""})


def query_swarms(
    home: Home, settings: NodeConfig | None = None, warn: Callable[[str], None] = lambda text: None
) -> list[SwarmReply]:
    """Query the known swarms, and with the owner's consent those listed on the IPFS network. Those online come first."""
    settings = settings or configs.load(home.config_file, os.environ)[0]
    cards = known_cards(home)[:MAX_ASKED]
    meeting = meeting_for(home, settings, LISTING)
    results = asyncio.run(_ask(cards, settings, meeting, warn)) if cards or meeting else []
    for swarm in results:
        if swarm.listed not in cards:
            Cards(home.found_cards).add(swarm.listed)
    return sorted(results, key=lambda swarm: not swarm.is_online)


async def _ask(
    cards: list[VerifiedCard], settings: NodeConfig, meeting: Meeting | None, warn: Callable[[str], None]
) -> list[SwarmReply]:
    from p2prl.network.libp2p.transport import Libp2pTransport  # imports hivemind

    with TempFolder() as folder:  # a throwaway key, so that browsing doesn't reveal this node's identity
        file = Path(folder) / "identity.key"
        transport = Libp2pTransport(
            Identity.create(file), file, host="127.0.0.1", prefix="", relay=False, ipfs_host=settings.swarm.host
        )
        await transport.start()
        try:
            replies = await ask_swarms(transport, cards, time.time())
            if meeting is None:
                return [_without_ipfs(reply) for reply in replies]
            await transport.use_meeting(meeting)
            silent = [reply.listed for reply in replies if not reply.is_online and reply.listed.secret]
            found, failure = await search_swarms(transport, silent, time.time())
        finally:
            await transport.stop()
    if failure:
        warn(failure)
    return list({(reply.listed.swarm, reply.listed.founder): reply for reply in (*replies, *found)}.values())


def _without_ipfs(reply: SwarmReply) -> SwarmReply:
    if reply.is_online or not reply.listed.secret:
        return reply
    return SwarmReply(reply.listed, "it answers at no address. It may be found through the IPFS network: add --ipfs")


def progress(swarm: SwarmReply) -> str:
    """Say in a line how far an online swarm is."""
    nodes = "1 node" if swarm.num_nodes == 1 else f"{swarm.num_nodes} nodes"
    return state(swarm) or _with_need(f"{nodes}, step {swarm.step:,}, reward {reward(swarm.reward)}", swarm)


def _with_need(text: str, swarm: SwarmReply) -> str:
    return "; ".join(filter(None, (text, need_text(swarm.needs_help))))


def swarms_text(results: list[SwarmReply], known: frozenset[str], now: float) -> str:
    """Return a table, followed by each swarm's problem or task. A card can't fake "(ok)", since names have no parentheses."""
    rows = []
    for swarm in results:
        card = swarm.listed.card
        founder = swarm.listed.founder
        last = format_duration(now - swarm.published_at) + " ago" if swarm.published_at else "-"
        rows.append((
            card.name, ("(ok) " if founder in known else "") + unique_name(founder), card.model or "-",
            swarm.num_nodes if swarm.is_online else "-", reward(swarm.reward), last if swarm.is_online else "no reply",
            size(card.memory_bytes) if card.memory_bytes else "-",
        ))  # fmt: skip
    text = table(("NAME", "FOUNDER", "MODEL", "NODES", "REWARD", "LAST VERSION", "YOU NEED"), rows, right=(3, 4))
    notes = [
        f"{swarm.listed.card.name}: {state(swarm) or _with_need(f'its task is {quote(swarm.listed.card.task)}', swarm)}"
        for swarm in results
    ]
    return "\n".join([text, *([""] if notes else []), *notes])


def state(swarm: SwarmReply) -> str:
    """Say why a swarm does not train, and "" where it does."""
    if swarm.why:  # why it gave no valid reply
        return swarm.why
    if swarm.is_finished:
        return FINISHED
    if not swarm.num_learners:
        return "nobody may train its model now: its learners' permission has expired"
    # `is_led`: a learner has been elected to run the optimiser.
    return "" if swarm.is_led else "nobody trains the model now: its learners are away, or only starting"


def _facts(swarm: SwarmReply) -> dict[str, object]:
    card = swarm.listed.card
    return {
        "name": swarm.listed.name,
        "swarm": swarm.listed.swarm.hex(),
        "founder": swarm.listed.founder,
        "task": card.task,
        "model": card.model,
        "memory_bytes": card.memory_bytes,
        "page": card.page,
        "expires_at": card.expires_at,
        "lives": swarm.is_online,
        "state": state(swarm),
        "nodes": swarm.num_nodes,
        "learners": swarm.num_learners,
        "step": swarm.step,
        "reward": swarm.reward,
        "published_at": swarm.published_at,
        "needs_help": swarm.needs_help,
    }
