"""`p2prl swarms`: list public swarms, ask each whether it lives, and take new cards."""

import asyncio
import http.client
import time
import urllib.error
import urllib.request
from pathlib import Path

import click

from p2prl import recipe as recipes
from p2prl.cli.options import home_of, json_option, print_json, wants_json
from p2prl.cli.render import echo, reward, size, span, table
from p2prl.errors import ConfigError
from p2prl.node.swarm_news import Found, ask_swarms
from p2prl.peers.cards import HEAD, MAX_TEXT_BYTES, Cards, Listed, cards_in, released
from p2prl.runtime.identity import Identity, unique_name
from p2prl.runtime.paths import Home
from p2prl.runtime.tempdir import OwnedFolder
from p2prl.runtime.text import cut

MAX_ASKED = 32
DOWNLOAD_S = 10.0
HINT = "Add one with its card, or a page that holds one: {} swarms add CARD"


@click.group(invoke_without_command=True)
@json_option
@click.pass_context
def swarms(ctx: click.Context, as_json: bool) -> None:
    """List public swarms, and see which ones are online.

    Each is asked at two addresses. (ok) marks founders whose swarms you joined before.
    """
    if ctx.invoked_subcommand is not None:
        return
    home = home_of(ctx)
    found = look(home)
    if wants_json(ctx, as_json):
        print_json([_facts(each) for each in found])
    elif not found:
        echo(f"No public swarm is known here yet. {HINT.format(home.command)}")
    else:
        echo(swarms_text(found, founders_known(home), time.time()))
        if living := [each for each in found if each.lives]:
            echo(f"\nTo join: {home.command} run {living[0].listed.name}")


@swarms.command()
@click.argument("source", metavar="CARD")
@click.pass_context
def add(ctx: click.Context, source: str) -> None:
    """Take the card of a swarm: its text, a file, or the address of a web page that holds it."""
    home = home_of(ctx)
    for listed in cards_in(read_source(source), time.time()):
        home.create()
        Cards(home.cards).add(listed)
        echo(f"Added {listed.name}: {listed.card.task}\n  to join: {home.command} run {listed.name}")


def read_source(source: str) -> str:
    """Return the text at a source. Raises ConfigError."""
    if source.strip().startswith(HEAD):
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
            f"can't read {cut(source, 200)!r}: {reason}. It must be a card, a file or a web address"
        ) from None


def known_cards(home: Home) -> list[Listed]:
    """Return the cards that are not out of date: the user's, the release's, then those from peers."""
    now = time.time()
    cards = [*Cards(home.cards).all(now), *released(now), *Cards(home.passed_cards).all(now)]
    newest = {(each.swarm, each.founder): each for each in sorted(cards, key=lambda each: each.card.made_at)}
    return [newest[key] for key in dict.fromkeys((each.swarm, each.founder) for each in cards)]


def founders_known(home: Home) -> frozenset[str]:
    """Return the founders of the swarms whose recipes are in the home: those founded or joined here."""
    founders = set()
    for path in home.recipes.glob("*.toml"):
        try:
            founders.add(recipes.load(path).learner.founder)
        except ConfigError:
            continue
    return frozenset(founders - {""})


def look(home: Home) -> list[Found]:
    """Ask the known swarms whether they live; the living ones come first."""
    cards = known_cards(home)[:MAX_ASKED]
    found = asyncio.run(_ask(cards)) if cards else []
    return sorted(found, key=lambda each: not each.lives)


async def _ask(cards: list[Listed]) -> list[Found]:
    from p2prl.network.libp2p.transport import Libp2pTransport  # imports hivemind

    with OwnedFolder() as folder:  # for a throwaway key: looking around leaves no trace of ours
        file = Path(folder) / "identity.key"
        transport = Libp2pTransport(Identity.create(file), file, host="127.0.0.1", prefix="", relay=False)
        await transport.start()
        try:
            return await ask_swarms(transport, cards, time.time())
        finally:
            await transport.stop()


def swarms_text(found: list[Found], known: frozenset[str], now: float) -> str:
    """Return a table, and below it why a swarm does not answer. No card can hold our mark: names have no parentheses."""
    rows = []
    for each in found:
        card = each.listed.card
        founder = each.listed.founder
        last = span(now - each.published_at) + " ago" if each.published_at else "-"
        rows.append((
            card.name, "(ok) " * (founder in known) + unique_name(founder), card.model or "-",
            each.num_nodes if each.lives else "-", reward(each.reward), last if each.lives else "no reply",
            size(card.memory_bytes) if card.memory_bytes else "-",
        ))  # fmt: skip
    text = table(("NAME", "FOUNDER", "MODEL", "NODES", "REWARD", "LAST VERSION", "YOU NEED"), rows, right=(3, 4))
    notes = [f"{each.listed.card.name}: {state(each)}" for each in found if state(each)]
    return "\n".join([text, *([""] if notes else []), *notes])


def state(found: Found) -> str:
    """Say what is wrong with a swarm, "" where nothing is."""
    if found.why:
        return found.why
    if not found.num_learners:
        return "nobody may train its model now: the time of its learners is over"
    return "" if found.is_led else "nobody trains the model now: its learners are away, or only starting"


def _facts(found: Found) -> dict[str, object]:
    card = found.listed.card
    return {
        "name": found.listed.name,
        "swarm": found.listed.swarm.hex(),
        "founder": found.listed.founder,
        "task": card.task,
        "model": card.model,
        "memory_bytes": card.memory_bytes,
        "page": card.page,
        "expires_at": card.expires_at,
        "lives": found.lives,
        "state": state(found),
        "nodes": found.num_nodes,
        "learners": found.num_learners,
        "step": found.step,
        "reward": found.reward,
        "published_at": found.published_at,
    }
