"""Hand the lead to a faster learner, the heir. `leadership/heirs.py` chooses it.

The leader names the heir as its standby, and trains on while that starts its trainer. Then it stops between two steps, and
resigns once the heir has loaded the newest version. An ordinary election follows, in which the standby asks first. If the
heir does not get ready in time, the leader goes on.

Nobody waits for the optimiser state, since its transfer can take as long as many steps. As after a failover, the heir starts
from the last copy that it made as standby, if any.
"""

import asyncio
from collections.abc import Callable

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError
from p2prl.leadership.heirs import Heirs
from p2prl.leadership.store import Leadership
from p2prl.peers.store import Peers
from p2prl.records import Hash, Version, Wire
from p2prl.runtime import codec
from p2prl.versions.store import HeadMove, Versions

METHOD = "p2prl/handover"
POLL_S = 2.0
ASK_S = 0.5
START_S = 300.0  # The heir's trainer must start within this time.
LOAD_S = 30.0  # The heir gets this long to load the newest version, on top of the time for transfers.
SLOW_UPLINK = 10**6  # This many bytes a second are assumed until the uplink is measured.


class LeadOffer(Wire, frozen=True):
    """`head` is the version at which the leader has stopped; None while it trains on."""

    head: Version | None = None
    has_optimiser: bool = False  # Unused; it keeps its position.


class Readiness(Wire, frozen=True):
    has_trainer: bool = False
    is_ready: bool = False


class Handover:
    """`loaded_id` returns the manifest whose weights this node's trainer has, if it runs."""

    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        leadership: Leadership,
        loaded_id: Callable[[], Hash | None],
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._leadership = leadership
        self._loaded_id = loaded_id
        self._heirs = Heirs(context.me, leadership.token_bytes)
        self._named_at = 0.0
        self.is_due = False  # A handover is due once the heir's trainer runs.
        for _, manifest in reversed(list(versions.history())):
            self._heirs.on_version(manifest)
        versions.subscribe(self._on_move)
        context.transport.serve(METHOD, self._on_offer)

    def _on_move(self, move: HeadMove) -> None:
        for manifest in filter(None, map(self._versions.manifest, move.branch)):
            self._heirs.on_version(manifest)

    async def run(self) -> None:
        """Keep the heir named while this node leads, and find out when its trainer runs."""
        leadership = self._leadership
        while True:
            await asyncio.sleep(POLL_S)
            if (heir := self._choose()) != leadership.heir:
                self._name(heir)
            if not heir or self.is_due:
                continue
            self.is_due = (await self._ask(heir, LeadOffer())).has_trainer
            if not self.is_due and self._context.now() - self._named_at > START_S:
                self._end_offer(heir, "its trainer does not start")

    def _choose(self) -> str:
        context = self._context
        leadership = self._leadership
        followers = [peer for peer in leadership.candidates() if peer not in (context.me, leadership.leader)]
        self._heirs.observe(followers, context.now())
        if not followers or not leadership.leads or self._versions.is_finished:
            return ""
        own = self._peers.describe(self._versions.head)
        infos = self._peers.infos()
        return self._heirs.choose(own, {peer: infos[peer] for peer in followers}, context.now())

    def _name(self, heir: str) -> None:
        self._leadership.name_heir(heir)
        self._named_at = self._context.now()
        self.is_due = False

    async def complete(self) -> None:
        """Resign once the heir has the head. This node must make no step meanwhile."""
        heir = self._leadership.heir
        if not await self._gets_ready(heir, LeadOffer(self._versions.head)):
            self._end_offer(heir, "it did not get the newest version in time")
            return
        self._context.log.info("this node hands the lead to a faster learner", peer=heir)
        self._leadership.resign()
        self._end_offer(heir)

    async def _gets_ready(self, heir: str, offer: LeadOffer) -> bool:
        context = self._context
        head = self._versions.manifest(self._versions.head_id)
        delta_s = head.contents[0].content_bytes / (context.transport.uplink or SLOW_UPLINK) if head else 0.0
        deadline = context.now() + LOAD_S + 2 * delta_s
        while self._leadership.heir == heir and context.now() < deadline and not context.pause.reason:
            if (await self._ask(heir, offer)).is_ready:
                return self._leadership.heir == heir
            await asyncio.sleep(ASK_S)
        return False

    def _end_offer(self, heir: str, failure: str = "") -> None:
        self._heirs.offered(heir)
        self._name("")
        if failure:
            self._context.log.warning("a faster learner can't take the lead for now", peer=heir, why=failure)

    async def _ask(self, heir: str, offer: LeadOffer) -> Readiness:
        try:
            return codec.decode(await self._context.transport.call(heir, METHOD, codec.encode(offer)), Readiness)
        except PeerError as error:
            self._context.log.debug("the heir does not answer", peer=heir, why=str(error)[:200])
            return Readiness()

    async def _on_offer(self, peer: str, body: bytes) -> bytes:
        offer = codec.decode(body, LeadOffer)
        loaded_id = self._loaded_id()
        is_able = self._leadership.stands_by() and loaded_id is not None and not self._context.pause.reason
        if peer != self._leadership.leader or not is_able:
            return codec.encode(Readiness())
        is_ready = offer.head == self._versions.head and loaded_id == self._versions.head_id
        return codec.encode(Readiness(has_trainer=True, is_ready=is_ready))
