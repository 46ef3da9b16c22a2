"""Spread swarm cards (founders' signed listings of public swarms) by RPC and the DHT, so that nodes discover other swarms.

Whatever peers send, a node stores at most `cards.MAX_CARDS` of their cards, and none with a private address. Cards that
the user added are stored elsewhere and are not forwarded.
"""

import asyncio
import contextlib
import itertools
from collections.abc import Iterable
from typing import Annotated

import msgspec
from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError, Stale, StoreError
from p2prl.peers.cards import Cards, has_only_public_addresses, may_pass_on, read_card
from p2prl.peers.store import Peers
from p2prl.runtime import codec

METHOD = "p2prl/cards"
KEY = "cards"  # in the DHT, where each learner keeps the card of its swarm: a renewed one reaches all members
FIRST_DELAY_S = 20.0
INTERVAL_S = 540.0
TTL_S = 600.0
WORKER_READS_EVERY = 8  # intervals between two DHT lookups by a worker: a lookup calls 20 peers
MAX_CARDS_SENT = 16  # in one reply
SignedCards = Annotated[tuple[Annotated[bytes, Meta(max_length=2048)], ...], Meta(max_length=MAX_CARDS_SENT)]


class CardExchange:
    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        # `root_id` is the swarm id of the run's first recipe, which stays the same when the recipe changes.
        self._cards = Cards(context.home.passed_cards, (context.recipe.root_id, context.rosters.founder))
        context.transport.serve(METHOD, self._on_request)

    async def run(self) -> None:
        await asyncio.sleep(FIRST_DELAY_S)
        for round_number in itertools.count():
            # Only peers with a track record are asked: throwaway keys could crowd real swarms out with invented ones.
            if others := [peer for peer in self._peers.others() if not self._context.trust.standing(peer).is_new]:
                await self.ask(others[round_number % len(others)])
            is_due = self._context.rosters.may_learn(self._context.me) or round_number % WORKER_READS_EVERY == 0
            if self._context.rosters.founder and is_due:
                await self._sync_with_dht()
            await asyncio.sleep(INTERVAL_S)

    async def _sync_with_dht(self) -> None:
        context = self._context
        rosters = self._context.rosters
        for peer, signed in (await context.transport.get(KEY)).items():
            if rosters.may_learn(peer):
                self._store(peer, [signed])
        for listed in self._cards.all(context.unix()) if rosters.may_learn(context.me) else ():
            if (listed.swarm, listed.founder) == (
                context.recipe.root_id,
                rosters.founder,
            ) and may_pass_on(listed):
                await context.transport.put(KEY, listed.signed, ttl_s=TTL_S)

    async def ask(self, peer: str) -> None:
        """Fetch and store the cards that a peer has."""
        try:
            self._store(peer, codec.decode(await self._context.transport.call(peer, METHOD, b""), SignedCards))  # pyright: ignore[reportArgumentType]
        except PeerError as error:
            self._context.log.blame(error, peer)

    def _store(self, peer: str, signed_cards: Iterable[bytes]) -> None:
        try:
            for signed in signed_cards:
                with contextlib.suppress(Stale):
                    if has_only_public_addresses(listed := read_card(signed, self._context.unix())):
                        self._cards.add(listed)
        except PeerError as error:
            self._context.log.blame(error, peer)
        except (OSError, StoreError) as error:
            self._context.log.debug("cards not saved", why=str(error))

    async def _on_request(self, peer: str, body: bytes) -> bytes:
        """Return the newest cards, that of this swarm first; none that shows addresses of our own network."""
        cards = list(filter(may_pass_on, self._cards.all(self._context.unix())))
        return msgspec.msgpack.encode([each.signed for each in cards[:MAX_CARDS_SENT]])
