"""A learner's home with a chain of versions, and nodes that want them: real files over the memory transport."""

import asyncio
import dataclasses
from collections.abc import Callable, Sequence
from pathlib import Path

import msgspec
import numpy as np

from benchmarks.recipes import plain_recipe
from p2prl.config import NodeConfig
from p2prl.core.context import NodeContext
from p2prl.leadership.make_roster import make_roster
from p2prl.models.state import state_hash
from p2prl.node.stores import Stores
from p2prl.records import Content, Manifest, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import Clock, SystemClock
from p2prl.runtime.database import Database
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.step_records import DeltaBase
from p2prl.versions.store import KnownManifest, Versions
from p2prl.versions.sync.follower import Follower
from p2prl.versions.sync.weights import WeightsFetcher
from p2prl.versions.weight_files import path_of
from tests import factories
from tests.sim.memory_transport import Conditions, MemoryNetwork
from tests.sim.scripted_ports import write_version
from tests.snapshots import Folders, store_version
from tests.stores import database_of, make_stores

NUM_WORDS = 20_000
FOUNDER = factories.identity(99)
Tell = Callable[[int, Version, Version, list[Content]], list[Content]]


def words(step: int) -> bytes:
    """Weights of a version: each step changes 50 words."""
    values = np.random.default_rng(0).integers(0, 2**16, NUM_WORDS, dtype="<u2")
    for number in range(1, step + 1):
        source = np.random.default_rng(number)
        values[source.integers(0, NUM_WORDS, 50)] ^= 1
    return values.tobytes()


@dataclasses.dataclass
class Node:
    stores: Stores
    follower: Follower

    @property
    def context(self) -> NodeContext:
        return self.stores.context

    @property
    def versions(self) -> Versions:
        return self.stores.versions

    @property
    def fetcher(self) -> WeightsFetcher:
        return self.follower.weights

    def contents(self) -> set[bytes]:
        return set(self.versions.files.held.contents)

    def steps(self) -> list[int]:
        held = self.versions.files.held.states
        return sorted(manifest.version.step for manifest in self.versions.manifests() if manifest.version.hash in held)


class Swarm:
    """A learner's home with a chain of versions, and nodes that want them."""

    def __init__(
        self, folder: Path, clock: Clock | None = None, max_age: int | None = None, num_learners: int = 0
    ) -> None:
        """With `num_learners`, the swarm is public, and its roster names the first nodes."""
        self._clock = clock or SystemClock()
        self.folder, self.network = folder, MemoryNetwork(0, Conditions(latency_s=1e-3, jitter_s=0.0))
        folder.mkdir(exist_ok=True)
        base_hash = write_version(folder / "base", words(0))
        recipe, _ = plain_recipe("addition")
        self.recipe = recipe.model_copy(update={"model": recipe.model.model_copy(update={"hash": base_hash.hex()})})
        if max_age is not None:
            learner = self.recipe.learner.model_copy(update={"max_age": max_age})
            self.recipe = self.recipe.model_copy(update={"learner": learner})
        self._learners = [factories.identity(number).peer_id for number in range(num_learners)]
        if num_learners:
            learner = self.recipe.learner.model_copy(update={"founder": FOUNDER.peer_id})
            self.recipe = self.recipe.model_copy(update={"learner": learner})
        self.base = Version(0, 0, base_hash)
        self.manifests: list[tuple[bytes, bytes, Manifest]] = []  # id, sealed
        self._databases: list[Database] = []
        self.learner = self.node(0)

    def node(self, number: int, config: NodeConfig | None = None, memory: MemoryFiles | None = None) -> Node:
        """Each call with a number is another run of that node."""
        home = self.folder / f"n{number}"
        self._databases.append(database_of(home, self._clock))
        stores = make_stores(
            home,
            self._databases[-1],
            number=number,
            recipe=self.recipe,
            base_path=self.folder / "base",
            network=self.network,
            clock=self._clock,
            config=config,
            memory=memory,
            write=lambda level, event, values: None,
        )
        if self._learners:
            roster = make_roster(None, 0.0, until=2.0**32, add=self._learners)
            stores.context.rosters.take(codec.sign_record(roster, FOUNDER, self.recipe.swarm_id))
        return Node(stores, Follower(stores.context, stores.peers, stores.versions, frozenset, tuple))

    def grow(
        self, num: int, keyframes: Sequence[int] = (), since: dict[int, int] | None = None, tell: Tell | None = None
    ):
        """Versions by the learner; `tell` may replace what a manifest says of its contents."""
        versions, context = self.learner.versions, self.learner.context
        folders = Folders(context.home.states, context.home.blobs)
        for _ in range(num):
            parent, step = versions.head, versions.head.step + 1
            froms = [parent, *([self.version((since or {})[step])] if step in (since or {}) else [])]
            bases = [DeltaBase(version, str(versions.state_path(version))) for version in froms]
            made = store_version(
                lambda path, step=step: write_version(path, words(step)), folders, bases, step in keyframes
            )
            version, contents = Version(1, step, made.hash), list(made.contents)
            contents = tell(step, parent, version, contents) if tell is not None else contents
            plain = factories.manifest(step, version=version, parent=parent, parent_id=versions.head_id)
            manifest = msgspec.structs.replace(plain, contents=tuple(contents))
            signed = context.sign_record(manifest)
            self.manifests.append((codec.signed_id(signed), signed, manifest))
            self.teach(self.learner, len(self.manifests))
            versions.head_id = self.manifests[-1][0]
            versions.files.open()

    def teach(self, node: Node, num: int | None = None) -> None:
        """Manifests of the chain, as if they had come."""
        for manifest_id, signed, manifest in self.manifests[:num]:
            if node.versions.tree.add(manifest_id, manifest):
                node.versions.known[manifest_id] = KnownManifest(manifest, signed)
                node.versions.table.save(manifest_id, signed, manifest.version.term, manifest.version.step)

    def version(self, step: int) -> Version:
        return self.base if step == 0 else self.manifests[step - 1][2].version

    def content(self, step: int, kind: str = "delta") -> Content:
        return next(each for each in self.manifests[step - 1][2].contents if each.kind == kind)

    def file(self, content: Content) -> Path:
        return path_of(self.learner.context.home.blobs, content.content_hash)

    async def connect(self, *nodes: Node) -> None:
        for node in (self.learner, *nodes):
            await node.context.transport.start()
        for node in nodes:
            await node.context.transport.join(list(self.learner.context.transport.addresses()))

    async def newcomer(self, number: int) -> Node:
        """A node that reaches the learner and knows the chain, and has nothing of it."""
        node = self.node(number)
        await self.connect(node)
        self.teach(node)
        return node

    def close(self) -> None:
        for database in self._databases:
            database.close()


async def obtain(swarm: Swarm, node: Node, step: int, *others: Node) -> None:
    holders = tuple(each.context.me for each in (swarm.learner, *others))
    await asyncio.wait_for(node.fetcher.obtain(swarm.version(step), lambda: holders), 60)


def holds(swarm: Swarm, node: Node, step: int) -> bool:
    """Whether its file is, byte for byte, what the learner wrote."""
    name = swarm.version(step).hash
    path = node.versions.files.state_path(name)
    same = path.is_file() and path.read_bytes() == swarm.learner.versions.files.state_path(name).read_bytes()
    return same and node.versions.files.has_state(name) and state_hash(path) == name
