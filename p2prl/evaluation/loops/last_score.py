"""Sees to it that the last version of a run gets a score, and that every node learns it.

The score of any other version travels in a later manifest, and a failed one is soon replaced by the next.
"""

import asyncio
from typing import Annotated

from msgspec import Meta

from p2prl.core.context import NodeContext
from p2prl.errors import PeerError
from p2prl.evaluation.scores import Head
from p2prl.evaluation.store import EvaluationStore
from p2prl.leadership.store import Leadership
from p2prl.records import MAX_METRICS, EncodedDetails, Name, Wire
from p2prl.runtime import codec
from p2prl.versions.store import Versions

METHOD = "last_score"
FIRST_PAUSE_S = 2.0
MAX_PAUSE_S = 3600.0
PAUSE_GROWTH = 1.5
REPEAT_ROUNDS = range(3, 19, 3)  # six times within two hours, since a judge may charge for each


class LastResults(Wire, frozen=True):
    """What a further manifest would say about the newest evaluation."""

    metrics: Annotated[dict[Name, float], Meta(max_length=MAX_METRICS)]
    details: EncodedDetails = b""


class LastScore:
    def __init__(
        self, context: NodeContext, versions: Versions, leadership: Leadership, store: EvaluationStore
    ) -> None:
        self._context = context
        self._versions = versions
        self._leadership = leadership
        self._store = store
        context.transport.serve(METHOD, self._serve)

    async def _serve(self, peer: str, body: bytes) -> bytes:
        is_same_head = body == self._versions.head_id
        return codec.encode(
            LastResults(self._store.results.metrics() if is_same_head else {}, self._store.newest_details())
        )

    async def run(self) -> None:
        """After the end, ask the leader for its result, and evaluate again while there is none, ever more rarely."""
        versions = self._versions
        pause_s = FIRST_PAUSE_S
        num_rounds = 0
        while True:
            await asyncio.sleep(pause_s)
            if not versions.is_finished or not self._leadership.leader:
                pause_s = FIRST_PAUSE_S
                continue
            if self._store.is_evaluating:
                continue
            if not self._leadership.leads:
                await self._ask(self._leadership.leader)
            num_rounds += 1
            is_missing = versions.is_finished and versions.head.step not in self._store.history.reliable()
            if is_missing and num_rounds in REPEAT_ROUNDS:
                self._store.scores.repeat(Head(versions.head_id, versions.head, versions.head_learner))
            pause_s = min(MAX_PAUSE_S, PAUSE_GROWTH * pause_s)

    async def _ask(self, leader: str) -> None:
        try:
            reply = await self._context.transport.call(leader, METHOD, self._versions.head_id)
            results = codec.decode(reply, LastResults)
            self._store.take_last(results.metrics, results.details)
        except PeerError as error:
            self._context.log.debug("the leader did not send the last score", why=str(error)[:200])
