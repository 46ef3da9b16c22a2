"""Keep a public swarm's card true when the address of its founder's node changes."""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from p2prl.core.context import NodeContext
from p2prl.network.addresses import is_public, peer_of
from p2prl.peers.cards import MAX_ADDRESSES, Cards, read_card, swarm_card
from p2prl.peers.meeting import consent
from p2prl.runtime import codec
from p2prl.runtime.program import FRIENDS_PROGRAM

CHECK_S = 20.0  # also before the first check, for the router to open a port
NOTICE = "card_outdated"


def current_addresses(on_card: Sequence[str], own: Sequence[str], me: str) -> tuple[str, ...]:
    """Return the addresses for a card: the same, unless it names this node at IP addresses that it no longer has.

    Host names and other nodes' addresses stay. So does a public address while the node knows none, since the founder may
    have typed it for a port that they forwarded.
    """
    named = [address for address in on_card if address.startswith("/ip") and peer_of(address) == me]
    renewed: list[str] = []
    for family in ("/ip4/", "/ip6/"):
        old = [address for address in named if address.startswith(family)]
        new = [address for address in own if address.startswith(family)]
        new = [address for address in new if is_public(address) == any(map(is_public, old))]
        renewed += new if old and new and set(old).isdisjoint(new) else old
    if set(renewed) == set(named):
        return tuple(on_card)
    return (*renewed, *(address for address in on_card if address not in named))[:MAX_ADDRESSES]


async def keep_card_current(context: NodeContext, on_renewal: Callable[[], None]) -> None:
    while True:
        await asyncio.sleep(CHECK_S)
        if renew_card(context):
            on_renewal()


def renew_card(context: NodeContext) -> bool:
    """Sign the card again with this node's new addresses, or warn where the founder's key is not in this home."""
    listed = swarm_card(context.home, context.recipe, context.unix())
    addresses = listed and current_addresses(listed.card.addresses, context.transport.addresses(), context.me)
    if (
        listed is not None
        and not addresses
        and context.home.founder.exists()
        and not consent(context.home, context.config)
    ):
        fix = f"run `{context.home.command} invite --ipfs`, or sign a card with addresses: {context.home.command} swarm card"
        context.log.notice(NOTICE, "the swarm's card leads only to the IPFS network, which this node does not use", fix)
        return False
    if listed is None or addresses == listed.card.addresses:
        context.log.clear(NOTICE)
        return False
    if (founder := context.founder_key()) is None:
        fix = f"the swarm's founder must sign a new one: {FRIENDS_PROGRAM} swarm card"
        context.log.notice(NOTICE, "the swarm's card names this node at an address that it no longer has", fix)
        return False
    made_at = max(int(context.unix()), listed.card.made_at + 1)
    card = msgspec.structs.replace(listed.card, addresses=addresses, made_at=made_at)
    Cards(context.home.passed_cards).add(read_card(codec.sign_record(card, founder, listed.swarm), context.unix()))
    context.log.clear(NOTICE)
    context.log.warning(
        "this node has a new address, so the swarm's card was signed again; replace copies that you posted"
    )
    return True
