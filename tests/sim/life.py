"""One node of a simulated swarm: its place (home, key, store), which outlives it, and its lives, one after the other.

In: the swarm's recipe, clock and network. Out: the node's real loops (`node/loops.py`) over scripted ports.

Invariant: a killed life writes nothing more and says nothing more; the next one finds only what was written.
"""

import asyncio
from dataclasses import dataclass
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.config import NodeConfig, NodeSection, SwarmSection
from p2prl.core.context import make_context
from p2prl.core.ports import Ports
from p2prl.errors import P2prlError
from p2prl.node.loops import Loops
from p2prl.node.parts import Parts, open_parts
from p2prl.recipe import Recipe
from p2prl.records import Hello
from p2prl.runtime.clock import Clock
from p2prl.runtime.database import MEMORY, Database
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.events import Ring
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import EngineScript, Gpu, LearnerScript, ScriptedChild, ScriptedEnvironment
from tests.sim.trace import Fault, Recorder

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
        self.num_lives = 0
        self.past = Totals()  # of the lives that ended
        self.life: Life | None = None

    @property
    def peer(self) -> str:
        return self.identity.peer_id

    @property
    def address(self) -> str:
        return address_of(self.peer)

    def totals(self) -> "Totals":
        """Over all lives."""
        return self.past if self.life is None else self.past.plus(self.life.parts)

    def end_life(self) -> None:
        self.past, self.life = self.totals(), None


@dataclass(frozen=True)
class Totals:
    made: int = 0
    refused: tuple[tuple[str, int], ...] = ()
    sent: tuple[tuple[str, int], ...] = ()

    def plus(self, parts: Parts) -> "Totals":
        counts = parts.groups.counts
        return Totals(
            self.made + counts.groups,
            added(self.refused, counts.refused_here),
            added(self.sent, parts.context.transport.traffic().sent),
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
        )
        boot = blake3(b"boot %d %d %d" % (world.seed, place.number, place.num_lives)).digest(length=8)
        self.context = make_context(
            place.home,
            config,
            world.recipe,
            place.identity,
            world.clock,
            lambda log, pause: world.network.transport(place.peer),
            events=Ring(RING_EVENTS),
            write=self._log,
        )
        self.parts = open_parts(self.context, place.database, world.base_path, boot)
        pace, gpu = world.pace, Gpu()
        if pace.speeds:
            speed = pace.speeds[place.number % len(pace.speeds)]
            pace = msgspec.structs.replace(pace, lot_group_s=pace.lot_group_s / speed)
            self.context.measures.learn_speed = int(100 * speed)
        self.engine = ScriptedChild("engine", lambda setup: EngineScript(setup, pace, gpu))
        base = self.parts.versions.base
        self.learner = ScriptedChild(
            "learner", lambda setup: LearnerScript(setup, pace, base, gpu, place.number in pace.liars)
        )
        self.environment = ScriptedEnvironment(pace, has_reward_code=world.recipe.has_reward_code)
        ports = Ports(self.engine, self.learner, self.environment)
        self.loops = Loops(self.parts, ports, 1, None, self._probe, self._on_fatal, pace.has_gpu)
        self._starting = asyncio.create_task(self._start(), name=f"start node {place.number}")

    async def kill(self) -> None:
        """At once, in the middle of whatever it does."""
        self.world.network.crash(self._place.peer)
        await self._end()

    async def leave(self) -> None:
        """As on SIGTERM: the batch in hand is announced, then it stops."""
        self.context.pause.drain()
        deadline = self.context.now() + DRAIN_S
        while not self.loops.is_drained:
            if self.context.now() >= deadline:
                break
            await asyncio.sleep(0.05)
        await self._end()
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

    async def _probe(self, address: str) -> Hello | None:
        return None  # nobody in a simulation runs a second node with the same key

    def _on_fatal(self, error: P2prlError) -> None:
        self._log("error", "the node wants to end", {"why": str(error)})

    def _log(self, level: str, event: str, values: dict[str, object]) -> None:
        if level in ("error", "critical"):
            why = str(values.get("why", ""))
            self.world.recorder.faults.append(Fault(self.context.now(), self._place.number, event, why))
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
