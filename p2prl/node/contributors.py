"""Count each node's trained groups over the whole run, and remember those who contributed after they have left.

The counts come from the versions' signed manifests, so no node reports its own. Old manifests are pruned, which is why the
counts have a file, which the successors of a recipe share. They cover the versions that this node has followed: a newcomer
skips most earlier ones.
"""

import asyncio
import contextlib
from collections import Counter
from collections.abc import Iterable
from itertools import takewhile
from pathlib import Path

import msgspec

from p2prl.core.context import NodeContext
from p2prl.errors import StoreError
from p2prl.peers.store import Peers
from p2prl.records import Manifest
from p2prl.runtime.paths import Home, replace_file
from p2prl.trust.reputation import short_peer_hash
from p2prl.versions.chain.credit import credited_workers
from p2prl.versions.store import Versions

UNSETTLED_STEPS = 32  # the newest ones, whose versions another branch may still replace
MAX_COUNTED = 4096  # keys cost nothing, so beyond this only the largest counts are kept
MAX_REMEMBERED = 256
UPDATE_S = 2.0
SAVE_EVERY = 150  # updates; after a crash, the manifests in memory are counted again


class Tally(msgspec.Struct, frozen=True):
    """Trained groups by the short hash of their worker: summed up to `settled_step`, and for each step after it."""

    settled_step: int = 0
    settled: dict[bytes, int] = {}
    num_settled: int = 0
    recent: dict[int, tuple[bytes, ...]] = {}

    def after(self, head_step: int, newest_first: Iterable[Manifest]) -> Tally:
        """Return the tally for the chain of a new head. After a longer rollback, the discarded versions still count."""
        new = takewhile(lambda manifest: manifest.version.step > self.settled_step, newest_first)
        steps = {step: workers for step, workers in self.recent.items() if step <= head_step}
        steps |= {manifest.version.step: credited_workers(manifest) for manifest in new}
        settled_step = max(min(self.settled_step, head_step), head_step - UNSETTLED_STEPS)
        added = Counter(worker for step, workers in steps.items() if step <= settled_step for worker in workers)
        return Tally(
            settled_step=settled_step,
            settled=dict((added + Counter(self.settled)).most_common(MAX_COUNTED)),
            num_settled=self.num_settled + added.total(),
            recent={step: workers for step, workers in steps.items() if step > settled_step},
        )

    def counts(self) -> Counter[bytes]:
        return Counter(self.settled) + Counter(worker for workers in self.recent.values() for worker in workers)

    def total(self) -> int:
        return self.num_settled + sum(map(len, self.recent.values()))


class Contributor(msgspec.Struct, frozen=True):
    """What this node last knew of a peer."""

    name: str
    role: str
    accelerator_bytes: int
    heard_at: float  # unix seconds
    has_left: bool


class Saved(msgspec.Struct):
    tally: Tally = Tally()
    peers: dict[str, Contributor] = {}
    active_s: float = 0.0


def _file_of(home: Home, root: bytes) -> Path:
    return home.state / f"contributors-{root.hex()[:16]}.msgpack"


def read_contributors(home: Home, root: bytes) -> Saved:
    try:
        return msgspec.msgpack.decode(_file_of(home, root).read_bytes(), type=Saved)
    except OSError, msgspec.DecodeError:  # the count begins anew, and says how much it covers
        return Saved()


class Contributors:
    def __init__(self, context: NodeContext, peers: Peers, versions: Versions) -> None:
        self._context = context
        self._peers = peers
        self._versions = versions
        self._file = _file_of(context.home, context.recipe.root_id)
        saved = read_contributors(context.home, context.recipe.root_id)
        self._tally = saved.tally
        self._counts = saved.tally.counts()
        self._head_id = b""
        self.remembered = saved.peers
        self.active_s = saved.active_s  # This node has been on, and not paused, for so long.

    def groups_of(self, peer: str) -> int:
        return self._counts[short_peer_hash(peer)]

    def rank_of(self, peer: str) -> tuple[int, int] | None:
        """Return a node's place by trained groups, and the number of nodes that have any. Ties share the better place."""
        own = self.groups_of(peer)
        return (1 + sum(count > own for count in self._counts.values()), len(self._counts)) if own else None

    @property
    def num_groups(self) -> int:
        """The trained groups of all workers that these counts cover."""
        return self._tally.total()

    async def run(self) -> None:
        try:
            while True:
                for _ in range(SAVE_EVERY):
                    self.update()
                    await asyncio.sleep(UPDATE_S)
                    self.active_s += 0.0 if self._context.pause.reason else UPDATE_S
                await asyncio.to_thread(self._save)
        finally:
            self.update()
            self._save()

    def count(self) -> None:
        """Bring the counts up to the head."""
        versions = self._versions
        if versions.head_id != self._head_id:
            self._head_id = versions.head_id
            self._tally = self._tally.after(versions.head.step, (manifest for _, manifest in versions.history()))
            self._counts = self._tally.counts()

    def update(self) -> None:
        self.count()
        to_unix_s = self._context.unix() - self._context.now()
        known = self.remembered | {
            member.peer_id: Contributor(
                name=member.info.name,
                role=member.info.role,
                accelerator_bytes=member.info.accelerator_bytes,
                heard_at=member.heard_at + to_unix_s,
                has_left=member.left_at is not None,
            )
            for member in self._peers.members()
            if member.info is not None and member.heard_at is not None and self.groups_of(member.peer_id)
        }
        largest = sorted(known, key=self.groups_of, reverse=True)[:MAX_REMEMBERED]
        self.remembered = {peer: known[peer] for peer in largest}

    def _save(self) -> None:
        with contextlib.suppress(StoreError):  # a full disk has a notice of its own
            replace_file(self._file, msgspec.msgpack.encode(Saved(self._tally, self.remembered, self.active_s)))
