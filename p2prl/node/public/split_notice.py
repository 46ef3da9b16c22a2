"""Tell the members of a public swarm that its learners train on two branches, and how the founder can end that.

Nodes refuse a longer chain with gaps that learners deny (`versions/chain/witness.py`), so such a split does not end by
itself. Each node compares its head with those that the learners report, which shows the split on both sides of it.
"""

import asyncio
from typing import NamedTuple

from p2prl.errors import PeerError
from p2prl.node.public.swarm_news import ask_for_manifest
from p2prl.node.stores import Stores
from p2prl.records import Manifest, Version
from p2prl.runtime.codec import SignedRecord

NOTICE = "swarm_split"
ROUND_S = 15.0


class Sighting(NamedTuple):
    """A learner's head that is not known to be on this node's chain, and the Unix time at which it was seen."""

    theirs: Version
    at: float


class SplitNotice:
    def __init__(self, stores: Stores) -> None:
        self._stores = stores
        self._context = stores.context
        self._sightings: dict[str, Sighting] = {}  # of the last round, by learner
        self._rival = ""  # a learner that was found to train on another branch

    async def run(self) -> None:
        while True:
            await asyncio.sleep(ROUND_S)
            before = self._sightings
            self._sightings = self._look()
            lasting = {peer: before[peer] for peer in self._sightings if peer in before}
            found = await self._find_rival(lasting)
            if found is None:
                self._rival = ""
                self._context.log.clear(NOTICE)
            else:
                self._rival, head = found
                self._show(head)

    def _look(self) -> dict[str, Sighting]:
        context = self._context
        peers = self._stores.peers
        versions = self._stores.versions
        if context.pause.saves_traffic or not versions.is_head_valid:
            return {}
        infos = peers.infos()
        return {
            peer: Sighting(theirs=infos[peer].held, at=context.unix())
            for peer in context.rosters.learners()
            if peer in infos and not peers.is_absent(peer) and self._is_foreign(infos[peer].held)
        }

    def _is_foreign(self, version: Version) -> bool:
        """Whether a version is neither on this node's chain, nor being followed, nor taken back."""
        versions = self._stores.versions
        manifest_id = versions.tree.find(version)
        if manifest_id is None:
            return True
        is_ours = versions.tree.is_on_chain(versions.head_id, manifest_id) or versions.is_better(manifest_id)
        return not is_ours and versions.tree.is_valid(manifest_id)

    async def _find_rival(self, before: dict[str, Sighting]) -> tuple[str, SignedRecord[Manifest]] | None:
        """Return a learner on another branch, and its head. At most one is asked in a round."""
        suspects = [peer for peer in before if self._is_foreign(before[peer].theirs)]
        known = [peer for peer in suspects if peer == self._rival or self._has_ignored(before[peer])]
        moved = [peer for peer in suspects if self._has_moved_beside(before[peer], self._sightings[peer].theirs)]
        peer = max(known or moved, key=lambda peer: self._sightings[peer].theirs.step, default="")
        if not peer:
            return None
        try:
            head = await ask_for_manifest(self._context, peer)
        except PeerError as error:
            self._context.log.debug("a learner does not show its head", peer=peer, why=str(error)[:200])
            return None
        is_apart = peer in known or head.record.published_at > before[peer].at
        return (peer, head) if is_apart and self._is_foreign(head.record.version) else None

    def _has_ignored(self, before: Sighting) -> bool:
        """Whether this node's side has trained on in spite of a longer chain. A node that only lags gets older versions."""
        versions = self._stores.versions
        head = versions.manifest(versions.head_id)
        return head is not None and head.published_at > before.at and head.version.step <= before.theirs.step

    def _has_moved_beside(self, before: Sighting, theirs: Version) -> bool:
        """Whether a learner has gone on from a step that this node's chain has passed."""
        return theirs != before.theirs and before.theirs.step <= self._stores.versions.head.step

    def _show(self, theirs: SignedRecord[Manifest]) -> None:
        versions = self._stores.versions
        name = self._stores.peers.name_of(self._rival)
        command = f"{self._context.home.command} swarm roster --go-on-from"
        self._context.log.notice(
            NOTICE,
            f"the swarm is split: this node is at version {versions.head.step}, and the learner {name} follows another "
            f"branch, at version {theirs.record.version.step}. One of the two will be lost, and it may be the longer one",
            f"if it lasts, the founder should choose. To go on from this node's branch: {command} "
            f"{versions.head_id.hex()}. From the other one: {command} {theirs.id.hex()}",
        )
