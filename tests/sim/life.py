"""One node of a simulated swarm: its place (home, key, store, clock), and its lives, one after the other.

A life runs the node's real loops (`node/loops.py`) over scripted ports. A killed life writes and says nothing more; the next
one finds only what was written.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec
from blake3 import blake3

from p2prl.config import NodeConfig, NodeSection, StorageSection, SwarmSection
from p2prl.core.context import make_context
from p2prl.core.gate import Gate
from p2prl.core.lineage import current_recipe
from p2prl.core.members import Admission, Members
from p2prl.core.ports import Ports
from p2prl.errors import P2prlError, StoreError
from p2prl.node.loops import Loops
from p2prl.node.status.status import Rates, make_status
from p2prl.node.stores import Stores, open_stores
from p2prl.recipe import Recipe
from p2prl.records import Group, GroupHeader, Hash, Hello
from p2prl.runtime.clock import Clock
from p2prl.runtime.database import MEMORY, Database
from p2prl.runtime.identity import Identity
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.runtime.paths import Home
from p2prl.step_records import StepReport
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.status import Status
from p2prl.versions.chain.manifest import TrainedGroup
from tests.sim.cards import CardEngine, CardLearner
from tests.sim.event_loop import context_of
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import BadJudge, OwnFaultKind, Pace
from tests.sim.scripted_ports import EngineScript, Gpu, LearnerScript, ScriptedChild, ScriptedEnvironment, base_weights
from tests.sim.scripted_tools import ToolEnvironment
from tests.sim.trace import Fault, GivenUp, Line, Made, Published, Recorder

DRAIN_S = 30.0
RING_EVENTS = 64


@dataclass(frozen=True)
class World:
    """Objects that all nodes of a swarm share."""

    recipe: Recipe
    base_path: Path
    pace: Pace
    seed: int
    clock: Clock
    network: MemoryNetwork
    recorder: Recorder
    folder: Path
    up: int = 0
    down: int = 0
    cache_bytes: int = 0
    bad_judges: list[BadJudge] = field(default_factory=list)  # those that are under way

    @property
    def owner(self) -> Members:
        return Members(Home.locate(self.folder / "node0"), self.recipe.root_id)

    def guest_transport(self, peer: str) -> Gate:
        """Return the transport of a peer that has the owner's invite, but runs no node."""
        return Gate(self.network.transport(peer), Admission(self.owner.ticket))


class NodeClock:
    """A machine's own clocks. As on Linux, the monotonic one stands still while the machine is suspended."""

    def __init__(self, true: Clock) -> None:
        self._true = true
        self.skew_s = 0.0
        self.slept_s = 0.0
        self.stopped_at: float | None = None  # during sleep, or it would go back at the end

    def monotonic(self) -> float:
        return self._true.monotonic() - self.slept_s if self.stopped_at is None else self.stopped_at

    def unix(self) -> float:
        return self._true.unix() + self.skew_s


class Place:
    """State that a node keeps between its lives."""

    def __init__(self, world: World, number: int) -> None:
        self.number = number
        self.identity = identity_of(world.seed, number)
        self.home = Home.locate(world.folder / f"node{number}")
        self.home.state.mkdir(parents=True)
        self.home.states.mkdir(parents=True)
        self.home.blobs.mkdir(parents=True)
        self.database = Database(MEMORY)
        self.clock = NodeClock(world.clock)
        self.pace: Pace | None = None  # instead of the world's
        self.is_disk_bad = False
        self.own_faults: list[OwnFaultKind] = []  # those that are under way
        self.num_lives = 0
        self.last_head = b"", b""  # the swarm and the manifest id with which the last life ended
        self.has_lost_deltas = False  # Its next life may then be unable to rebuild that head.
        self.lost_heads: list[str] = []  # those that a life did not start with
        self.past = Totals()  # of the lives that ended
        self.life: Life | None = None
        if world.recipe.invite_only:
            self._become_member(world)

    def _become_member(self, world: World) -> None:
        """Node 0 owns the swarm, and the others accept its invite."""
        if self.number == 0:
            world.owner.found(self.identity, 1.0, b"")
            self.identity.save(self.home.identity)
        else:
            Members(self.home, world.recipe.root_id).accept(world.owner.ticket)

    @property
    def peer(self) -> str:
        return self.identity.peer_id

    @property
    def address(self) -> str:
        return address_of(self.peer)

    def totals(self) -> Totals:
        """Over all lives."""
        return self.past if self.life is None else self.past.plus(self.life.stores)

    def spoil_disk(self, is_bad: bool) -> None:
        """Make all writes of the store, of weights and of the trainer fail, or work again."""
        self.is_disk_bad = is_bad
        self.database.run(f"PRAGMA query_only = {int(is_bad)}")

    def end_life(self) -> None:
        self.past, self.life = self.totals(), None


@dataclass(frozen=True)
class Totals:
    made: int = 0
    refused: tuple[tuple[str, int], ...] = ()
    sent: tuple[tuple[str, int], ...] = ()

    def plus(self, stores: Stores) -> Totals:
        counts = stores.groups.outbox.counts
        return Totals(
            self.made + counts.groups,
            added(self.refused, stores.groups.refused_here),
            added(self.sent, stores.context.transport.traffic().sent),
        )


class Life:
    """From a start to a kill or a stop."""

    def __init__(self, world: World, place: Place, bootstraps: tuple[str, ...]) -> None:
        self.world, self._place = world, place
        place.num_lives += 1
        config = NodeConfig(
            node=NodeSection(name=f"node {place.number}"),
            swarm=SwarmSection(
                join=tuple(address for address in bootstraps if address != place.address), up=world.up, down=world.down
            ),
            storage=StorageSection(cache=world.cache_bytes) if world.cache_bytes else StorageSection(),
        )
        recipe, _ = current_recipe(place.home, world.recipe, "")
        prefix = recipe.swarm_id if recipe.is_successor else b""
        start = world.folder / recipe.start.hash.hex() if recipe.start.step else world.base_path
        boot = blake3(b"boot %d %d %d" % (world.seed, place.number, place.num_lives)).digest(length=8)
        self.context = make_context(
            place.home,
            config,
            recipe,
            place.identity,
            place.clock,
            place.database,
            lambda log, pause: world.network.transport(place.peer, prefix),
            events=EventBuffer(RING_EVENTS),
            write=self._log,
        )
        pace, gpu = place.pace or world.pace, Gpu()
        memory = MemoryFiles(pace.memory_states * (len(base_weights(pace)) + 2**13))
        self.stores = open_stores(self.context, place.database, start, boot, memory)
        if self.context.recipe.has_tools:  # Episodes get no probes, and there is no file whose text would show this.
            self.context.trust.rewards.independent = frozenset(self.context.recipe.reward.functions)
        self._check_restored_head()
        self._observe()
        if pace.speeds:
            speed = pace.speeds[place.number % len(pace.speeds)]
            pace = msgspec.structs.replace(pace, lot_group_s=pace.lot_group_s / speed)
            self.context.measures.learn_speed = self.context.measures.planned_speed = int(100 * speed)
        engine, learner = (CardEngine, CardLearner) if pace.card else (EngineScript, LearnerScript)
        self.engine = ScriptedChild("engine", lambda setup: engine(setup, pace, gpu))
        base = self.stores.versions.base
        self.learner = ScriptedChild(
            "learner", lambda setup: learner(setup, pace, base, gpu, place.number in pace.liars)
        )
        self.learner.is_disk_bad = lambda: place.is_disk_bad
        self.environment = ScriptedEnvironment(pace, has_reward_code=world.recipe.has_reward_code)
        if recipe.has_tools:
            self.environment = ToolEnvironment(pace, recipe)
        self.environment.bad_judges = world.bad_judges
        self.environment.own_faults = self.learner.own_faults = place.own_faults
        ports = Ports(self.engine, self.learner, self.environment)
        self.loops = Loops(
            self.stores,
            ports,
            1,
            None,
            self._probe,
            self._on_fatal,
            pace.has_gpu and not pace.is_side_by_side,
            needs_consent=lambda *_: "",
        )
        if pace.encode_s:
            self._slow_down_publishing(pace.encode_s)
        self.fatal: P2prlError | None = None  # with which the daemon would end
        self._starting = asyncio.create_task(
            self._start(), name=f"start node {place.number}", context=context_of(place.peer)
        )

    def status(self) -> Status:
        return make_status(self.stores, self.loops, Rates())

    def _check_restored_head(self) -> None:
        swarm, head_id = self._place.last_head
        versions = self.stores.versions
        if self._place.has_lost_deltas and swarm == self.context.swarm:
            return
        if swarm == self.context.swarm and (head_id not in versions.tree or versions.is_better(head_id)):
            self._place.lost_heads.append(f"at {self.world.clock.monotonic():.0f} s it started with {versions.head}")

    def _observe(self) -> None:
        """Tell the recorder what really happens to groups and versions, and put the disk's faults into the weights' way."""
        recorder = self.world.recorder
        now = self.world.clock.monotonic
        number = self._place.number
        groups = self.stores.groups
        versions = self.stores.versions
        made, give_up, sign, add_state = (
            groups.add_own,
            groups._give_up,
            versions.sign,
            versions.files.add_state,
        )

        def on_made(group: Group, signed: bytes = b"") -> GroupHeader | None:
            if header := made(group, signed):
                recorder.made[header.id] = Made(
                    now(),
                    number,
                    header.version.step,
                    self.context.swarm,
                    group.versions,
                    group.prompt_index,
                    header.num_answers,
                    header.reward_mean,
                )
            return header

        def on_give_up(group_ids: Sequence[Hash], state: str, reason: str) -> None:
            give_up(group_ids, state, reason)
            for each in group_ids:
                named = recorder.made[each].versions if each in recorder.made else ()
                knows = all(versions.tree.find(version) is not None for version in named)
                has_weights = all(map(versions.has_state, named))
                recorder.given_up.append(GivenUp(now(), number, each, state, reason, versions.head, knows, has_weights))

        def on_sign(report: StepReport, trained: Sequence[TrainedGroup], *args: Any, **options: Any) -> bytes:
            before = versions.head_id
            name = None  # A step that is repeated with the same groups gives one version a second manifest.
            try:
                name = sign(report, trained, *args, **options)
                return name
            finally:  # a failing disk leaves the version in memory
                name = name or versions.tree.find(report.version)
                if name and (manifest := versions.manifest(name)):
                    recorder.published[name] = Published(now(), number, before, manifest, tuple(trained))

        def on_add_state(staged: Path, name: Hash) -> None:
            if self._place.is_disk_bad and staged not in versions.files.memory:
                versions.files.unstage(staged)
                raise StoreError("can't keep weights: the disk fails")
            add_state(staged, name)

        def on_adopt(manifest_id: Hash) -> None:
            recorder.adopted(now(), number, self.context.swarm, versions.head_id, manifest_id)
            type(versions).adopt(versions, manifest_id)

        if self._place.last_head[0] == self.context.swarm:
            recorder.adopted(now(), number, self.context.swarm, self._place.last_head[1], versions.head_id)
        versions.adopt = on_adopt
        groups.add_own = on_made
        groups._give_up = on_give_up
        versions.sign = on_sign  # pyright: ignore[reportAttributeAccessIssue]
        versions.files.add_state = on_add_state

    def _slow_down_publishing(self, seconds: float) -> None:
        """Let a leader's threads take time: half of it before the manifest is signed, and half while that is synced."""
        weights = self.loops.follower.weights
        start_learner, make_durable = self.loops._start_learner, weights.make_durable

        def slowly(call):
            async def delayed(*args):
                if self.stores.leadership.leads:
                    await asyncio.sleep(seconds / 2)
                return await call(*args)

            return delayed

        def on_start_learner(exchange) -> None:
            start_learner(exchange)
            publisher = self.loops.learner._publisher
            publisher._with_contents = slowly(publisher._with_contents)

        self.loops._start_learner, weights.make_durable = on_start_learner, slowly(make_durable)

    async def kill(self) -> None:
        """At once, in the middle of whatever it does."""
        self.world.network.crash(self._place.peer)
        await self._end()
        await self.loops.free_versions(saves_head=False)

    async def leave(self) -> None:
        """As on SIGTERM: the batch in hand is announced, then it stops."""
        self.context.pause.drain()
        deadline = self.context.now() + DRAIN_S
        while not self.loops.is_drained:
            if self.context.now() >= deadline:
                break
            await asyncio.sleep(0.05)
        await self._end()
        await self.loops.records.say_goodbye()
        await self.loops.free_versions(saves_head=True)
        await self.context.transport.stop()

    def freeze(self) -> None:
        self.engine.freeze()
        self.learner.freeze()

    def thaw(self) -> None:
        self.engine.thaw()
        self.learner.thaw()

    async def _start(self) -> None:
        try:
            await self.loops.start()
        except P2prlError as error:
            self._log("error", "the node could not start", {"why": str(error)})

    async def _end(self) -> None:
        self._starting.cancel()
        await asyncio.gather(self._starting, return_exceptions=True)
        await self.loops.stop()
        if not self._place.is_disk_bad:  # then a head may be in use that the disk refused
            self._place.last_head = self.context.swarm, self.stores.versions.head_id

    async def _probe(self, address: str) -> Hello | None:
        return None  # nobody in a simulation runs a second node with the same key

    def _on_fatal(self, error: P2prlError) -> None:
        self.fatal = error
        self._log("error", "the node wants to end", {"why": str(error)})

    def _log(self, level: str, event: str, values: dict[str, object]) -> None:
        if level != "debug":
            self.world.recorder.lines.append(
                Line(self.world.clock.monotonic(), self._place.number, level, event, values)
            )
        if level in ("error", "critical"):
            why = str(values.get("why", ""))
            self.world.recorder.faults.append(Fault(self.world.clock.monotonic(), self._place.number, event, why))
        elif level == "warning":
            self.world.recorder.warned(str(values.get("code", event)))


def identity_of(seed: int, number: int) -> Identity:
    return Identity.from_seed(blake3(b"simulated node %d %d" % (seed, number)).digest())


def address_of(peer: str) -> str:
    return f"/memory/{peer}/p2p/{peer}"


def added(totals: tuple[tuple[str, int], ...], more: dict[str, int]) -> tuple[tuple[str, int], ...]:
    table = dict(totals)
    for name, count in more.items():
        table[name] = table.get(name, 0) + count
    return tuple(sorted(table.items()))
