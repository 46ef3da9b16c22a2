"""Ask public swarms through the IPFS network: known ones that answer at no address, and those that are listed there.

Anybody can announce anything there. A search takes at most MAX_LISTED entries and SEARCH_S seconds, whatever they do, and
reports only swarms whose card, recipe and roster verify. Known swarms are asked beside it, under their own names.
"""

import asyncio
import contextlib
from collections.abc import Sequence

from p2prl.errors import PeerError
from p2prl.network.meeting import LISTING, public_secret
from p2prl.network.transport import Transport
from p2prl.node.public.swarm_news import SwarmReply, ask_member
from p2prl.peers.cards import VerifiedCard, has_only_public_addresses, read_card
from p2prl.peers.meeting_loop import LISTING_METHOD

SEARCH_S = 60.0
ASK_S = 6.0  # for one question, through a relay
MAX_LISTED = 64
MAX_MEMBERS = 8  # of a known swarm, among which stopped ones stay for an hour


async def search_swarms(
    transport: Transport, known: Sequence[VerifiedCard], now: float
) -> tuple[list[SwarmReply], str]:
    """Return the swarms that are online, each once, and why the list could not be searched, or ""."""
    replies: list[SwarmReply] = []
    failure = ""

    async def ask(peer: str, listed: VerifiedCard | None) -> None:
        with contextlib.suppress(PeerError):
            if listed is None:
                listed = read_card(await transport.call(peer, LISTING_METHOD, b"", timeout_s=ASK_S), now)
                if not listed.card.is_listed or not has_only_public_addresses(listed):
                    return
            replies.append(await ask_member(transport, listed, peer, now, ASK_S))

    async def browse(listed: VerifiedCard | None) -> None:
        nonlocal failure
        secret, limit = (public_secret(listed.swarm), MAX_MEMBERS) if listed else (LISTING, MAX_LISTED)
        try:
            peers = await transport.browse(secret, limit)
        except PeerError as error:
            failure = str(error)
            return
        await asyncio.gather(*(ask(peer, listed) for peer in peers))

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(SEARCH_S):
            await asyncio.gather(*map(browse, (*known, None)))
    online = sorted((reply for reply in replies if reply.is_online), key=lambda reply: reply.published_at)
    return list({(reply.listed.swarm, reply.listed.founder): reply for reply in online}.values()), failure
