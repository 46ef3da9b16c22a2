"""Passes cards of public swarms from peer to peer and by the DHT, so that a node knows other swarms than its own.

Whatever peers send, the home keeps at most `cards.MAX_CARDS` of their cards, and no node calls a private address
for them. The user's own cards lie elsewhere and are not passed on.
"""

import asyncio
import contextlib
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError, Stale
from p2prl.peers.cards import Cards, is_for_strangers, read_card
from p2prl.peers.store import Peers
from p2prl.runtime import codec

METHOD = "p2prl/cards"
KEY = "cards"  # in the DHT, where each learner keeps the card of its swarm: a renewed one reaches all members
FIRST_S = 20.0
PAUSE_S = 540.0
TTL_S = 600.0
RARELY = 8  # pauses between two readings of the DHT by other nodes than learners: a reading calls 20 peers
MAX_PASSED = 16  # in one reply
Passed = Annotated[tuple[Annotated[bytes, Meta(max_length=2048)], ...], Meta(max_length=MAX_PASSED)]


class CardExchange:
    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._cards = Cards(context.home.passed_cards, (context.recipe.root_id, context.rosters.founder))
        context.transport.serve(METHOD, self._on_request)

    async def run(self) -> None:
        await asyncio.sleep(FIRST_S)
        for number in range(2**62):
            # New keys could send so many cards of invented swarms that the others find no place.
            if others := [peer for peer in self._peers.others() if not self._peers.is_new(peer)]:
                await self.ask(others[number % len(others)])
            is_due = self._context.rosters.may_learn(self._context.me) or number % RARELY == 0
            if self._context.rosters.founder and is_due:
                await self._use_directory()
            await asyncio.sleep(PAUSE_S)

    async def _use_directory(self) -> None:
        context = self._context
        rosters = self._context.rosters
        for peer, signed in (await context.transport.get(KEY)).items():
            if rosters.may_learn(peer):
                self._keep(peer, [signed])
        for listed in self._cards.all(context.unix()) if rosters.may_learn(context.me) else ():
            if (listed.swarm, listed.founder) == (context.recipe.root_id, rosters.founder) and is_for_strangers(listed):
                await context.transport.put(KEY, listed.signed, ttl_s=TTL_S)

    async def ask(self, peer: str) -> None:
        """Take the cards of a peer."""
        try:
            self._keep(peer, codec.decode(await self._context.transport.call(peer, METHOD, b""), Passed))  # pyright: ignore[reportArgumentType]
        except PeerError as error:
            if error.code != "unknown_method":  # release 0.1.0
                self._context.log.blame(error, peer)

    def _keep(self, peer: str, passed: Iterable[bytes]) -> None:
        try:
            for signed in passed:
                with contextlib.suppress(Stale):
                    if is_for_strangers(listed := read_card(signed, self._context.unix())):
                        self._cards.add(listed)
        except PeerError as error:
            self._context.log.blame(error, peer)
        except OSError as error:
            self._context.log.debug("cards not saved", why=str(error))

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        """Return the newest cards, that of this swarm first; none that shows addresses of our own network."""
        cards = list(filter(is_for_strangers, self._cards.all(self._context.unix())))
        return msgspec.msgpack.encode([each.signed for each in cards[:MAX_PASSED]])
