"""Fill the gaps that an absence left in this node's curves from peers, and serve ours.

Only learners are asked, which among friends is everybody. Their rows are unsigned, so they are only shown. A version and
its score count once the learners that verified them confirm them, by the rule for chains in `versions/chain/witness.py`.
A peer answers only if its chain has one of the asking node's newest versions.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence, Set
from itertools import chain, islice
from typing import Annotated

from blake3 import blake3
from msgspec import Meta
from msgspec.structs import replace

from p2prl.core.context import NodeContext
from p2prl.errors import BadRecord, PeerError, StoreError, Unreachable
from p2prl.evaluation.curves.curve_table import CurveRow, Source
from p2prl.evaluation.curves.curves import StepRecord, bounded
from p2prl.evaluation.store import EvaluationStore
from p2prl.network.transport import closing
from p2prl.peers.store import Peers
from p2prl.records import Count, Hash, Wire
from p2prl.runtime import codec
from p2prl.runtime.backoff import backoff_s
from p2prl.versions.chain.manifest import compressed, decompressed
from p2prl.versions.chain.witness import is_confirmed
from p2prl.versions.store import Versions
from p2prl.versions.sync.attestation import MAX_ASKED

METHOD = "curves"
PAGE_ROWS = 256
PAGE_BYTES = 4 * 2**20
PAGE_S = 120.0
PAGE_PAUSE_S = 0.5  # This keeps a long history from crowding out training, here and at the peer.
MAX_LAG = 8  # versions by which a peer may be behind
POLL_S = 5.0
MAX_PAUSE_S = 3600.0


class CurvesRequest(Wire, frozen=True):
    """Asks for the records of some ancestors of a manifest. Each item is compressed against the one before."""

    manifest_id: Hash
    steps: Annotated[tuple[Count, ...], Meta(max_length=PAGE_ROWS)]
    only_verified: bool = False


class Attempts:
    """Spaces out attempts that achieve nothing, until the circumstances change."""

    def __init__(self) -> None:
        self._circumstances: object = None
        self._count = 0
        self._due_at = 0.0

    def begin(self, circumstances: object, now: float) -> bool:
        """Count an attempt and return True, if one is due."""
        if circumstances != self._circumstances:
            self._circumstances = circumstances
            self._count = 0
        elif now < self._due_at:
            return False
        self._count += 1
        self._due_at = now + backoff_s(self._count, POLL_S, MAX_PAUSE_S)
        return True


def confirmed_record(
    known: Mapping[str, StepRecord | None],
    leader: str,
    learners: Set[str],
    rank_of: Callable[[Mapping[str, float]], float | None],
) -> StepRecord | None:
    """Return the version of a step that the learners confirm, with the lower median of their scores, which none can raise.

    `known` has what each has verified. A learner that left before the score came abstains on that alone.
    """
    for record in filter(None, known.values()):
        answers = {peer: other and other.version == record.version for peer, other in known.items()}
        if not is_confirmed(answers, leader, learners):
            continue
        scores = {peer: other for peer, other in known.items() if other and answers[peer]}
        ranks = {peer: rank for peer, other in scores.items() if (rank := rank_of(other.score)) is not None}
        if not is_confirmed(answers | dict.fromkeys(scores.keys() - ranks.keys()), leader, learners):
            return replace(record, score={})
        return record.with_score_of(scores[sorted(ranks, key=ranks.__getitem__)[(len(ranks) - 1) // 2]])
    return None


class CurveExchange:
    def __init__(self, context: NodeContext, peers: Peers, versions: Versions, store: EvaluationStore) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._store = store
        self._table = store.table
        context.transport.serve_stream(METHOD, self._serve)

    async def run(self) -> None:
        context = self._context
        attempts = Attempts()
        whole_at = -1  # The table's `num_breaks` when it last lacked nothing.
        while True:
            await asyncio.sleep(POLL_S)
            num_breaks = self._table.num_breaks
            if num_breaks == whole_at or context.pause.saves_traffic:
                continue
            learners = self.learners()
            if learners and attempts.begin((num_breaks, set(learners)), context.now()):
                try:
                    if await self._complete(learners):
                        whole_at = num_breaks
                except StoreError as error:  # A failing disk has a notice of its own.
                    context.log.debug("can't store the curves of a peer", why=str(error)[:200])

    def learners(self) -> list[str]:
        """Return some learners that are online, with the leader last. Nodes differ in the order, which spreads the load."""
        context = self._context
        leader = self._versions.leader
        online = filter(context.rosters.may_learn, self._peers.others())
        ranked = sorted(online, key=lambda peer: (peer == leader, blake3((context.me + peer).encode()).digest()))
        return ranked[-MAX_ASKED:]

    async def _complete(self, learners: Sequence[str]) -> bool:
        """Ask one learner after the other, and return whether nothing is missing any more."""
        gaps = await asyncio.to_thread(self._store.curves().gaps)
        for peer in learners:
            if not gaps:
                break
            try:
                await self._fill(peer, gaps)
            except PeerError as error:  # It is behind or gone.
                self._context.log.debug("a peer sends no curves", peer=peer, why=str(error)[:200])
            gaps = await asyncio.to_thread(self._store.curves().gaps)
        for row in self._store.reported_peaks():
            if row in self._store.reported_peaks():
                await self.verify(row.step)
        return not gaps and not self._store.reported_peaks()

    async def _fill(self, peer: str, gaps: Sequence[range]) -> None:
        """Scores come after their versions, so the last ones before a gap are missing too."""
        margin = min(PAGE_ROWS, 2 * self._store.scores.every)
        steps = chain.from_iterable(range(max(0, gap.start - margin), gap.stop) for gap in gaps)
        while page := sorted(set(islice(steps, PAGE_ROWS))):
            await self._context.pause.until(is_paused=False)
            records = await self._ask(peer, page)
            unsure = {row.step: row.record.version for row in self._table.at(page) if row.source == Source.UNSURE}
            compared = [record for record in records if record.step in unsure and record.version]
            shared = [record.step for record in compared if record.version == unsure[record.step]]
            parted = [record.step for record in compared if record.version != unsure[record.step]]
            self._table.fill(records)
            if shared:
                self._store.reconsider()
                self._versions.dropped.locate_fork(shared[-1], is_exact=False)
            if parted:
                await self.verify(parted[0])
            await asyncio.sleep(PAGE_PAUSE_S)

    async def verify(self, step: int) -> None:
        """Ask the learners for the version and the score of a step, and store what they confirm. Raises StoreError."""
        rosters = self._context.rosters
        num_breaks = self._table.num_breaks
        learners = self.learners()
        replies = await asyncio.gather(*(self._ask_witness(peer, step) for peer in learners))
        known = {peer: reply[0] if reply else None for peer, reply in zip(learners, replies, strict=True)}
        others = set(rosters.learners()) - {self._context.me}
        record = confirmed_record(known, self._versions.leader, others, self._table.rank_of)
        if record is not None and num_breaks == self._table.num_breaks:
            self._take(record)

    def _take(self, record: StepRecord) -> None:
        table = self._table
        own = table.get(record.step)
        if own.source == Source.UNSURE and own.record.version != record.version:
            table.drop_unsure(record.step)
            self._versions.dropped.locate_fork(record.step - 1, is_exact=True)
        table.confirm(record)
        self._store.reconsider()

    async def _ask_witness(self, peer: str, step: int) -> list[StepRecord]:
        try:
            return [record for record in await self._ask(peer, [step], only_verified=True) if record.version]
        except PeerError as error:
            self._context.log.debug("a learner does not confirm a score", peer=peer, why=str(error)[:200])
            return []

    async def _ask(self, peer: str, steps: Sequence[int], *, only_verified: bool = False) -> list[StepRecord]:
        """Return a peer's records of some of the head's ancestors. `steps` must be sorted. Raises PeerError."""
        versions = self._versions
        tree = versions.tree
        newest = islice(tree.ancestors(versions.head_id), MAX_LAG)
        later = [name for name in newest if tree.link(name).version.step >= steps[-1]]
        if not later:
            raise Unreachable("the chain here has become shorter")
        body = codec.encode(CurvesRequest(later[-1], tuple(steps), only_verified))
        stream = self._context.transport.stream(peer, METHOD, body, max_bytes=PAGE_BYTES)
        records: list[StepRecord] = []
        wanted = iter(steps)
        data = b""
        try:
            async with asyncio.timeout(PAGE_S), closing(stream) as items:
                async for item in items:
                    data = decompressed(item, data)
                    record = codec.decode(data, StepRecord)
                    if record.step not in wanted or (record.version and record.version.step != record.step):
                        raise BadRecord("sent a record that was not asked for", peer=peer)
                    records.append(replace(record, metrics=bounded(record.metrics), score=bounded(record.score)))
        except TimeoutError:
            raise Unreachable("sends its curves too slowly", peer=peer) from None
        if not tree.is_on_chain(versions.head_id, later[-1]) or not self._store.is_up_to_date:
            raise Unreachable("the chain here has changed meanwhile")
        return records

    async def _serve(self, peer: str, body: bytes) -> AsyncIterator[bytes]:
        request = codec.decode(body, CurvesRequest)
        versions = self._versions
        if not self._context.pause.uploads or not versions.tree.is_on_chain(versions.head_id, request.manifest_id):
            raise Unreachable("this node is paused, or does not follow that version")
        before = b""
        for row in self._store.curves().at(request.steps):
            if record := _offered(row, request.only_verified):
                data = codec.encode(record)
                yield compressed(data, before)
                before = data


def _offered(row: CurveRow, only_verified: bool) -> StepRecord | None:
    if not only_verified:
        return None if row.source == Source.UNSURE else row.record
    if row.source != Source.VERIFIED:
        return None
    return row.record if row.score_source == Source.VERIFIED else replace(row.record, score={})
