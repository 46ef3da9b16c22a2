"""Keep the weights of the warm start where a KL penalty refers to them, and pass them on to learners that came later.

Any member may supply the file, which must have the version's hash. A successor's recipe states that hash. Otherwise it is
that of this node's own chain, or the one that the learners confirm (`CurveExchange.verify`).
"""

import asyncio
import shutil
from collections.abc import AsyncIterator
from pathlib import Path

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, LearnerError, P2prlError, PeerError, Unreachable
from p2prl.evaluation.loops.curve_exchange import POLL_S, Attempts, CurveExchange
from p2prl.evaluation.store import EvaluationStore
from p2prl.network.transport import closing
from p2prl.peers.store import Peers
from p2prl.records import Content, Hash
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.paths import link
from p2prl.versions.chain.contents import check_content, content_of
from p2prl.versions.chain.publish_plan import KEYFRAME
from p2prl.versions.store import Versions
from p2prl.versions.sync.serve import ServedFile
from p2prl.versions.sync.weights import WeightsFetcher
from p2prl.versions.transfer.transfer import DownloadContext, Options, fetch
from p2prl.versions.weight_files import why_state_invalid

METHOD = "reference"
MAX_OFFER_BYTES = 2**20
MAX_ASKED = 16
ASK_S = 20.0
PATIENCE_S = 120.0  # A learner tries for this long, and then lets another one lead.


class KlReference:
    def __init__(
        self,
        context: NodeContext,
        peers: Peers,
        versions: Versions,
        store: EvaluationStore,
        curves: CurveExchange,
        weights: WeightsFetcher,
    ) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._store = store
        self._curves = curves
        self._weights = weights
        self._lock = asyncio.Lock()
        self._held: tuple[Hash, Content] | None = None  # The file of this state has been verified.
        self._false_offers = BoundedDict[str, None](256)
        context.transport.serve_stream(METHOD, self._serve)

    async def run(self) -> None:
        """Get the weights ahead of their use, while those who have them are online."""
        context = self._context
        attempts = Attempts()
        while True:
            await asyncio.sleep(POLL_S)
            is_wanted = (self._store.keeps_warm_start or context.agrees_to_help) and not context.pause.saves_traffic
            if is_wanted and self._is_missing and attempts.begin(set(self._holders()), context.now()):
                await self._try_to_obtain()

    async def provide(self) -> Path | None:
        """Return the reference for a step from the head, whose weights stay here; None is the base model.

        Raises LearnerError, since a step with another reference would train on another objective.
        """
        deadline = self._context.now() + PATIENCE_S
        while self._is_missing:
            if why := await self._try_to_obtain():
                if self._context.now() >= deadline:
                    raise LearnerError(
                        f"the KL penalty refers to version {self._context.recipe.warm_start_step}, the warm start, which "
                        f"is not here: {why}. Start a learner that has it, or let the founder continue the run with "
                        "--set objective.kl_reference=base"
                    )
                await asyncio.sleep(POLL_S)
            await self._versions.wait_for_weights()
        return self._context.home.reference(self._held[0]) if self._held and self._is_needed else None

    @property
    def _is_needed(self) -> bool:
        return 0 < self._context.recipe.kl_reference_step <= self._versions.head.step

    @property
    def _is_missing(self) -> bool:
        if not self._is_needed:
            return False
        held = self._held and self._held[0]
        return not (held and held == self._state_hash() and self._context.home.reference(held).exists())

    def _state_hash(self) -> Hash:
        """Return b"" while the version is unknown."""
        own = self._store.warm_start()
        return own.version.hash if own else bytes.fromhex(self._context.recipe.parent.reference)

    def _holders(self) -> list[str]:
        others = dict.fromkeys((*self._curves.learners(), *self._peers.others()))
        return [peer for peer in others if peer not in self._false_offers][:MAX_ASKED]

    async def _try_to_obtain(self) -> str:
        """Return why it has failed, or ""."""
        try:
            async with self._lock:
                if self._is_missing:
                    await self._obtain()
        except (P2prlError, OSError) as error:
            self._context.log.debug("can't get the reference of the KL penalty", why=str(error)[:200])
            return str(error)[:200]
        return ""

    async def _obtain(self) -> None:
        if not self._state_hash():
            await self._curves.verify(self._context.recipe.warm_start_step)
        if not (state := self._state_hash()):
            raise Unreachable("no learner confirms which version that is")
        path = self._context.home.reference(state)
        if not path.exists():
            await self._link_own(state, path)
        if path.exists() and await asyncio.to_thread(why_state_invalid, path, state):
            path.unlink()
        if not path.exists():
            await self._download(state, path)
        content = await asyncio.to_thread(content_of, path, KEYFRAME, None)
        self._held = state, content
        self._weights.served.reference = {content.content_hash: ServedFile(path, content.pieces)}
        for other in set(path.parent.iterdir()) - {path}:  # These are downloads, and warm starts of dropped branches.
            shutil.rmtree(other) if other.is_dir() else other.unlink()

    async def _link_own(self, state: Hash, path: Path) -> None:
        versions = self._versions
        own = self._store.warm_start()
        if state == versions.base.hash:
            await asyncio.to_thread(link, versions.state_path(versions.base), path)
        elif own and (versions.has_state(own.version) or versions.rebuild_plans(own.version)):
            with versions.reading(own.version):
                await self._weights.save(own.version)
                await asyncio.to_thread(link, versions.files.saved_path(state), path)

    async def _download(self, state: Hash, path: Path) -> None:
        context = self._context
        peers = self._holders()
        offers = await asyncio.gather(*(self._ask(peer, state) for peer in peers))
        node = DownloadContext(clock=context.clock, blame=context.log.blame)
        for peer, content in zip(peers, offers, strict=True):
            if content is None:
                continue
            context.log.info("fetching the warm start, to which the KL penalty refers", peer=peer)
            try:
                check_content(content, self._versions.max_bytes)
                folder = path.with_name("arriving")
                file = await fetch(context.transport, content, [peer].copy, folder, options=Options(seed=0), node=node)
                if why := await asyncio.to_thread(why_state_invalid, file, state):
                    file.unlink()
                    self._false_offers[peer] = None
                    raise BadRecord(f"sent other weights than those of the warm start: {why[:120]}", peer=peer)
            except PeerError as error:
                error.peer = error.peer or peer
                context.log.blame(error)
                continue
            file.replace(path)
            return
        raise Unreachable("no peer offers its weights")

    async def _ask(self, peer: str, state: Hash) -> Content | None:
        stream = self._context.transport.stream(peer, METHOD, state, max_bytes=MAX_OFFER_BYTES)
        try:
            async with asyncio.timeout(ASK_S), closing(stream) as items:
                async for item in items:
                    return codec.decode(item, Content, limit=MAX_OFFER_BYTES)
        except (PeerError, TimeoutError) as error:
            self._context.log.debug("a peer offers no reference", peer=peer, why=str(error)[:200])
        return None

    async def _serve(self, peer: str, state: bytes) -> AsyncIterator[bytes]:
        if self._held and self._held[0] == state and self._context.pause.uploads:
            yield codec.encode(self._held[1])
