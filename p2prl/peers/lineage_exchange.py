"""Exchange signed successors between nodes. A successor is a changed recipe that continues a run under a new swarm id.

A lineage is the first recipe with all its successors. The RPC works across swarm ids, so a member that was offline for
weeks learns of every successor from any peer that it still reaches. A request lists the successors that the caller knows,
so it also serves as an announcement: the callee fetches those that it lacks.
"""

import asyncio
import random
from collections.abc import AsyncIterator, Iterable
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.core.lineage import UnreadableSuccessor, VerifiedSuccessor, read_successor
from p2prl.errors import BadRecord, PeerError
from p2prl.network.transport import Transport, closing
from p2prl.peers.store import Peers
from p2prl.recipe import Recipe
from p2prl.recipe.sections import MAX_GENERATIONS
from p2prl.records import Hash, Tag, Wire
from p2prl.runtime import codec

METHOD = "p2prl/lineage"
MAX_BYTES = 128 * 2**20
TIMEOUT_S = 20.0  # for one peer; what it has sent by then is kept
ITEM_TIMEOUT_S = 3.0
MAX_NOTIFIED = 64
MAX_SKIPPED = 16


class LineageRequest(Wire, frozen=True):
    """Asks for the successors that descend from `root`, without those whose record ids begin with one of `known`.

    The reply is the id of the swarm that the peer is in, then the signed successors, the newest first. A peer of another
    lineage sends nothing.
    """

    root: Hash
    known: Annotated[tuple[Tag, ...], Meta(max_length=MAX_GENERATIONS + MAX_SKIPPED)] = ()


async def fetch_lineage(transport: Transport, peer: str, recipe: Recipe) -> tuple[Recipe, list[VerifiedSuccessor]]:
    """Return the recipe that a peer runs, and the successors that it knows. For joining with an old invite or card."""
    current = b""
    links: list[VerifiedSuccessor] = []
    try:
        async with asyncio.timeout(TIMEOUT_S), closing(_request(transport, peer, recipe, ())) as items:
            current = await anext(items, b"")
            async for data in items:
                links.append(read_successor(data, recipe))
    except PeerError, TimeoutError:  # no reply, or an invalid record: the node asks other peers later
        pass
    later = (link.recipe for link in links if link.recipe.parent.generation > recipe.parent.generation)
    return next((each for each in later if each.swarm_id == current), recipe), links


def _request(transport: Transport, peer: str, recipe: Recipe, known: Iterable[bytes]) -> AsyncIterator[bytes]:
    body = codec.encode(LineageRequest(root=recipe.root_id, known=tuple(known)))
    return transport.stream(peer, METHOD, body, item_timeout_s=ITEM_TIMEOUT_S, max_bytes=MAX_BYTES)


class LineageExchange:
    """`unreadable` says why this release can't read a successor that it was sent; "" if there was none."""

    def __init__(self, context: NodeContext, peers: Peers) -> None:
        self._context = context
        self._peers = peers
        self._lineage = context.lineage
        self._random = random.Random(context.me)
        self._ahead: dict[str, None] = {}  # peers that named a successor which is unknown here
        self._skipped: dict[bytes, None] = {}  # records that are of no use here, so that no peer sends them again
        self.unreadable = ""
        context.transport.serve_stream(METHOD, self._serve)

    def _known_ids(self) -> list[bytes]:
        return [*(link.id[:8] for link in self._lineage.links.values()), *self._skipped]

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        request = codec.decode(body, LineageRequest)
        if request.root != self._context.recipe.root_id:
            return
        theirs = set(request.known)
        if self._context.members and peer in self._context.members.removed:
            link = self._lineage.last_change_of_owner(self._context.swarm)
            if link and link.record.takes_over and link.id[:8] not in theirs:  # An owner that returns must hear of it.
                yield link.swarm
                yield link.signed
            return
        if theirs.difference(self._known_ids()) and len(self._ahead) < MAX_NOTIFIED:
            self._ahead[peer] = None
        yield self._context.swarm
        for link in sorted(self._lineage.links.values(), key=lambda link: -link.recipe.parent.generation):
            if link.id[:8] not in theirs:
                yield link.signed

    async def ask_those_ahead(self) -> None:
        """Ask a few of the peers that named a successor which is unknown here."""
        peers = sorted(self._ahead, key=lambda peer: self._context.trust.standing(peer).is_new)[:2]
        self._ahead.clear()
        await self.ask(peers)

    async def ask_some(self, num_peers: int, *, only_outsiders: bool) -> None:
        """Ask connected peers. Outsiders are not live members of this swarm: they may have left it for its successor."""
        connected = await self._context.transport.peers()
        peers = sorted(connected.difference(self._peers.live()) if only_outsiders else connected)
        await self.ask(self._random.sample(peers, min(num_peers, len(peers))))

    async def announce(self) -> None:
        """Show our successors to the swarm's live peers, which then ask for those that they lack."""
        peers = sorted(self._peers.others())
        await self.ask(self._random.sample(peers, min(MAX_NOTIFIED, len(peers))))

    async def ask(self, peers: Iterable[str]) -> bool:
        """Fetch the successors that these peers know. Return False if a reply was lost or cut short."""
        return all(await asyncio.gather(*map(self._ask, peers)))

    async def _ask(self, peer: str) -> bool:
        context = self._context
        request = _request(context.transport, peer, context.recipe, self._known_ids())
        try:
            async with asyncio.timeout(TIMEOUT_S), closing(request) as items:
                await anext(items, b"")
                async for data in items:
                    self._add(data)
        except TimeoutError:
            context.log.debug("a peer sends its successors slowly", peer=peer)
            return False
        except PeerError as error:
            if error.code in (
                "unknown_method",
                "unreachable",
                "truncated",
                "not_member",
            ):  # it is starting, or switching
                context.log.debug("a peer sends no successors", peer=peer, why=str(error)[:200])
                return error.code == "unknown_method"
            context.log.blame(BadRecord(f"sent {error}", peer=peer))
        return True

    def _add(self, data: bytes) -> None:
        try:
            link = read_successor(data, self._context.recipe)
        except UnreadableSuccessor as error:
            self.unreadable = str(error)
        else:
            if self._lineage.add(link):
                self._context.log.info("successor", recipe=link.recipe.name, swarm=link.swarm.hex()[:8])
            if self._lineage.links[link.swarm].id == link.id:
                return
        self._skipped[codec.signed_id(data)[:8]] = None
        self._skipped = dict.fromkeys(list(self._skipped)[-MAX_SKIPPED:])
