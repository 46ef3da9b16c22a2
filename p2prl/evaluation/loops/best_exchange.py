"""Fetch the run's best version if it was trained while this node was away, and offer ours.

Any member may supply it: the learners confirm the version and its score (`CurveExchange.verify`), and the weights must have
that version's hash.
"""

import asyncio
import shutil
from collections.abc import AsyncIterator

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, P2prlError, PeerError, Unreachable
from p2prl.evaluation.best import beats, find_best
from p2prl.evaluation.curves.curve_table import Source
from p2prl.evaluation.loops.best_keeper import BestKeeper
from p2prl.evaluation.loops.curve_exchange import POLL_S, Attempts, CurveExchange
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.evaluation.ranking import deciding_scores
from p2prl.evaluation.store import EvaluationStore
from p2prl.network.transport import closing
from p2prl.peers.store import Peers
from p2prl.records import Content, Version, Wire
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.versions.chain.contents import check_content, content_of
from p2prl.versions.chain.publish_plan import KEYFRAME
from p2prl.versions.store import Versions
from p2prl.versions.sync.serve import ServedFile
from p2prl.versions.sync.weights import WeightsFetcher
from p2prl.versions.transfer.transfer import DownloadContext, Options, fetch
from p2prl.versions.weight_files import why_state_invalid

METHOD = "best"
MAX_OFFER_BYTES = 2**20
MAX_ASKED = 16
DOWNLOAD = "arriving-best"  # This folder among the states keeps a download across restarts.


class BestOffer(Wire, frozen=True):
    """A node's best version. It prepares `content` once a request has named that version's hash."""

    version: Version
    content: Content | None = None


class BestExchange:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        store: EvaluationStore,
        curves: CurveExchange,
        keeper: BestKeeper,
        weights: WeightsFetcher,
        recovery: CollapseRecovery,
    ) -> None:
        self._recovery = recovery
        self._context = context
        self._peers = peers
        self._versions = versions
        self._store = store
        self._curves = curves
        self._keeper = keeper
        self._weights = weights
        self._folder = context.home.states / DOWNLOAD
        self._offer: BestOffer | None = None
        self._is_asked = asyncio.Event()
        self._false_offers = BoundedDict[tuple[str, Version], None](256)
        context.transport.serve_stream(METHOD, self._serve)

    # -- fetching ---------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        context = self._context
        attempts = Attempts()
        table = self._store.table
        while True:
            await asyncio.sleep(POLL_S)
            if context.pause.saves_traffic or not self._fetches:
                continue
            holders = [*dict.fromkeys((*self._curves.learners(), *self._peers.others()))][:MAX_ASKED]
            if better := self._better_steps():
                if attempts.begin((better, set(holders)), context.now()):
                    await self._fetch_best_of(holders)
            elif attempts.begin(table.num_breaks, context.now()):
                shutil.rmtree(self._folder, ignore_errors=True)
                if table.num_breaks:  # The rows that filled a gap may lack a score.
                    await self._fetch_best_of(holders)

    @property
    def _fetches(self) -> bool:
        """A fully trained model is too large for all friends to download it once more."""
        context = self._context
        is_small = context.recipe.learner.training == "lora"
        needs_it = self._keeper.is_founders_node or self._recovery.lacks_best
        return needs_it or (context.can_learn and (is_small or not context.members))

    def _better_steps(self) -> set[int]:
        """Return the steps with a higher score than that of the version which is kept here."""
        kept = find_best(self._context.home.states)
        scores = deciding_scores(self._context.recipe, self._store.history).values()
        trained = (score for score in scores if score.step > self._versions.base.step)
        reported = {row.step for row in self._store.reported_peaks()}
        return reported | {score.step for score in trained if beats(score.reward, kept)}

    def _is_wanted(self, version: Version) -> bool:
        """Whether a version may be better than the kept one."""
        row = self._store.table.get(version.step)
        kept = find_best(self._context.home.states)
        is_trained = version.step > self._versions.base.step and version.step >= self._store.history.judged_from
        return is_trained and (row.rank is None or beats(row.rank, kept))

    async def _fetch_best_of(self, holders: list[str]) -> None:
        table = self._store.table
        offers = zip(holders, await asyncio.gather(*map(self._ask, holders)), strict=True)
        offered = [(peer, offer.version) for peer, offer in offers if offer and self._is_wanted(offer.version)]
        for peer, version in sorted(offered, key=lambda each: table.get(each[1].step).rank or 0.0, reverse=True):
            try:
                if (peer, version) not in self._false_offers and await self._is_confirmed(version):
                    await self._download(peer, version)
            except (P2prlError, OSError) as error:
                self._context.log.debug("can't fetch the best version", peer=peer, why=str(error)[:200])

    async def _is_confirmed(self, version: Version) -> bool:
        table = self._store.table
        if not table.has(version) or table.get(version.step).score_source != Source.VERIFIED:
            await self._curves.verify(version.step)
        return table.has(version) and self._store.deciding_score(version.step) is not None

    async def _download(self, peer: str, version: Version) -> None:
        context = self._context
        self._keeper.update(version)  # The deltas here may suffice.
        offer = await self._ask(peer, version.hash) if self._is_wanted(version) else None
        if offer is None or offer.content is None or offer.version != version:
            return
        check_content(offer.content, self._versions.max_bytes)
        context.log.info("fetching the run's best version", version=str(version), peer=peer)

        def holders() -> list[str]:
            if context.pause.saves_traffic or not self._is_wanted(version):
                raise Unreachable("this node is paused, or has a better version now")
            return [peer]

        for other in self._folder.glob("*"):
            if other.name != offer.content.content_hash.hex():
                shutil.rmtree(other, ignore_errors=True)
        folder = self._folder / offer.content.content_hash.hex()
        node = DownloadContext(clock=context.clock, blame=context.log.blame)
        path = await fetch(context.transport, offer.content, holders, folder, options=Options(seed=0), node=node)
        if why := await asyncio.to_thread(why_state_invalid, path, version.hash):
            self._false_offers[peer, version] = None
            context.log.blame(BadRecord(f"sent other weights than those of version {version}: {why[:120]}", peer=peer))
        else:
            self._keeper.update(version, path)
        shutil.rmtree(self._folder, ignore_errors=True)

    async def _ask(self, peer: str, wanted: bytes = b"") -> BestOffer | None:
        try:
            async with closing(
                self._context.transport.stream(peer, METHOD, wanted, max_bytes=MAX_OFFER_BYTES)
            ) as items:
                async for item in items:
                    return codec.decode(item, BestOffer, limit=MAX_OFFER_BYTES)
        except PeerError as error:  # It is gone.
            self._context.log.debug("a peer offers no best version", peer=peer, why=str(error)[:200])
        return None

    # -- serving ----------------------------------------------------------------------------------------------------

    async def _serve(self, peer: str, wanted: bytes) -> AsyncIterator[bytes]:
        best = find_best(self._context.home.states)
        if best is None or not self._context.pause.uploads:
            return
        content = None
        if wanted == best.version.hash:
            if self._offer and self._offer.version == best.version and (content := self._offer.content):
                # The file's name changes with its score.
                self._weights.served.best = {content.content_hash: ServedFile(best.path, content.pieces)}
            else:
                self._is_asked.set()
        yield codec.encode(BestOffer(best.version, content))

    async def prepare_offers(self) -> None:
        """Write and hash the best version when a peer wants it, which can take longer than a call may."""
        states = self._context.home.states
        while True:
            await self._is_asked.wait()
            try:
                if (best := find_best(states)) and not best.is_saved and not self._context.pause.disk_full:
                    with self._versions.reading(best.version):
                        await self._weights.save(best.version)
                        self._keeper.update()
                if (best := find_best(states)) and best.is_saved:
                    self._offer = BestOffer(
                        best.version, await asyncio.to_thread(content_of, best.path, KEYFRAME, None)
                    )
            except (P2prlError, OSError) as error:
                self._context.log.debug("can't offer the best version", why=str(error)[:200])
            self._is_asked.clear()
