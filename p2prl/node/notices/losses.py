"""Show lost work in the status of the node whose owner can act on it. Each notice ends by itself."""

import asyncio
import math
from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta

from p2prl.errors import PeerError
from p2prl.node.stores import Stores
from p2prl.planning.footprint import DAY_S
from p2prl.records import Count, Manifest, Wire
from p2prl.runtime import codec
from p2prl.runtime.bounded import BoundedDict
from p2prl.runtime.program import FRIENDS_PROGRAM

METHOD = "p2prl/parent_end"
POLL_S = 5.0
ASK_S = 30.0
UNAUDITED_S = 3600.0  # for which a group that could not be audited stays in the status
MIN_DROPPED = 3  # versions, and
MIN_DROPPED_S = 60.0  # seconds of training: every change of recipe drops the little that was under way
MAX_LEARNERS = 64


class ParentEnd(Wire, frozen=True):
    """A node's last version of the recipe that the current one continues."""

    step: Count = 0
    published_at: Annotated[float, Meta(ge=0, le=2**53)] = 0.0


def who_trained_on(ends: Mapping[str, ParentEnd], start_step: int) -> str:
    """Return the learner that went on with the parent recipe long after another had left it, or "".

    Versions that all of them had were dropped on purpose, by a successor that starts from an earlier one.
    """
    reached = sorted((end.step, end.published_at, peer) for peer, end in ends.items() if end.step >= start_step)
    if not reached:
        return ""
    first_step, first_at, _ = reached[0]
    last_step, last_at, peer = reached[-1]
    return peer if last_step - first_step >= MIN_DROPPED and last_at - first_at >= MIN_DROPPED_S else ""


class Losses:
    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._context = stores.context
        self._num_unaudited = 0
        self._unaudited_at = -math.inf
        self._own_end = self._read_own_end()
        self._ends = BoundedDict[str, ParentEnd](MAX_LEARNERS)
        self._asked_at = -math.inf
        stores.context.transport.serve(METHOD, self._on_question)

    async def run(self) -> None:
        while True:
            self._show_lost_versions()
            self._show_unaudited_groups()
            if self._context.recipe.is_successor and self._context.rosters.may_learn(self._context.me):
                await self._ask_learners()
                self._show_dropped_versions()
            await asyncio.sleep(POLL_S)

    def _show_lost_versions(self) -> None:
        loss = self._stores.versions.lost
        if loss is None or self._context.now() - loss.at > DAY_S:
            self._context.log.clear("versions_lost")
            return
        self._context.log.notice(
            "versions_lost",
            f"this node went back from version {loss.from_step} to {loss.to_step}, because files of the newer ones "
            "were damaged or missing",
            "check the disk. If another member has those versions, they come back when it is online",
        )

    def _show_unaudited_groups(self) -> None:
        now = self._context.now()
        num_unaudited = self._stores.groups.refused_here.get("weights_gone", 0)
        if num_unaudited > self._num_unaudited:
            self._num_unaudited = num_unaudited
            self._unaudited_at = now
        if now - self._unaudited_at > UNAUDITED_S:
            self._context.log.clear("weights_gone")
            return
        self._context.log.notice(
            "weights_gone",
            f"this node has dropped late groups ({num_unaudited} so far), because it lacks the old weights to audit them",
            "if it goes on, raise storage.cache: audits need three versions, and the deltas of learner.max_age more",
        )

    def _show_dropped_versions(self) -> None:
        context = self._context
        start_step = context.recipe.start.step
        ends = {**self._ends, context.me: self._own_end}
        peer = who_trained_on(ends, start_step)
        if not peer or abs(context.unix() - ends[peer].published_at) > DAY_S:
            context.log.clear("versions_dropped")
            return
        name = "this node" if peer == context.me else self._stores.peers.name_of(peer)
        context.log.notice(
            "versions_dropped",
            f"this recipe starts from version {start_step}, but {name} had reached version {ends[peer].step} of the "
            "previous one before it changed over. The versions in between are not part of the run",
            f"nothing, unless you want them: they are on that machine, where `{FRIENDS_PROGRAM} weights` lists the "
            "previous recipe",
        )

    async def _ask_learners(self) -> None:
        """Ask one learner that has not answered yet. They take turns."""
        context = self._context
        learners = [*filter(context.rosters.may_learn, self._stores.peers.others())][:MAX_LEARNERS]
        unknown = [peer for peer in learners if peer not in self._ends]
        if not unknown or context.now() - self._asked_at < ASK_S:
            return
        self._asked_at = context.now()
        peer = unknown[int(self._asked_at / ASK_S) % len(unknown)]
        try:
            self._ends[peer] = codec.decode(await context.transport.call(peer, METHOD, b""), ParentEnd)
        except PeerError as error:
            context.log.debug("a learner does not say where it left the last recipe", peer=peer, why=str(error)[:200])

    async def _on_question(self, peer: str, body: bytes) -> bytes:
        return codec.encode(self._own_end)

    def _read_own_end(self) -> ParentEnd:
        table = self._stores.versions.table
        parent = bytes.fromhex(self._context.recipe.parent.swarm)
        if not parent or (signed := table.get(table.head(parent))) is None:
            return ParentEnd()
        try:
            manifest = codec.verify_record(signed, Manifest, parent).record
        except PeerError:  # another release or recipe made it
            return ParentEnd()
        return ParentEnd(manifest.version.step, manifest.published_at)
