"""A simulated swarm with a founder: its nodes' real loops in virtual time, and the means of those who attack it.

In: the number of nodes, and which of them the founder names. Out: a running swarm whose nodes a test asks and attacks.
"""

import asyncio
import functools
from collections.abc import Awaitable, Callable, Collection, Mapping
from pathlib import Path

from p2prl.leadership.make_roster import make_roster
from p2prl.leadership.store import EVERYBODY, VOTERS, compressed
from p2prl.peers.loop import HELLO
from p2prl.recipe.sections import EvalSection
from p2prl.records import WIRE_SCHEMAS, Hash, Hello, Lease, Roster, Version, Vote, VoteReply
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import replace_file
from p2prl.step_records import StepReport
from p2prl.versions.chain.manifest import TrainedGroup
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World, identity_of
from tests.sim.memory_transport import Conditions, MemoryNetwork, MemoryTransport
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_engine import ScriptedEngine
from tests.sim.scripted_ports import WEIGHTS_BYTES, EngineScript, Gpu, write_version
from tests.sim.swarm import decoding_once, recipe_of
from tests.sim.trace import Recorder
from tests.snapshots import Folders, store_version

SEED = 1
GROUPS_PER_STEP = 4
TIME_S = 1e7  # of a learner


class Siege:
    """Nodes 0 to `num_nodes` - 1, of which the founder names `learners`. Only node 0 has the roster at first.

    Without `learners` it is a swarm among friends. `engines` are those of nodes that have another one.
    """

    def __init__(
        self,
        folder: Path,
        num_nodes: int = 5,
        learners: Collection[int] = (0, 1),
        engines: Mapping[int, Callable[[], ScriptedEngine]] = {},
        is_dictated: bool = False,
        scored: EvalSection = EvalSection(prompts=0),
        learning: Learning | None = None,
        pace: Pace = Pace(),
    ) -> None:
        base_hash = write_version(folder / "base", bytes(WEIGHTS_BYTES))
        self.founder, self.engines = identity_of(SEED, 1000), engines
        learning = learning or Learning(groups_per_step=GROUPS_PER_STEP, group_size=8 if is_dictated else 2)
        plain = recipe_of(Scenario(1, 1.0, learning=learning, has_owner=not learners), base_hash)
        learner = plain.learner.model_copy(update={"founder": self.founder.peer_id if learners else ""})
        sampling = plain.sampling.model_copy(update={"draws": "dictated" if is_dictated else "free"})
        self.recipe = plain.model_copy(update={"learner": learner, "sampling": sampling, "eval": scored, "schema_": 5})
        self.clock, self.network = LoopClock(), MemoryNetwork(SEED, Conditions(latency_s=0.04, jitter_s=0.03))
        self.world = World(
            recipe=self.recipe, base_path=folder / "base", pace=pace, seed=SEED, clock=self.clock,
            network=self.network, recorder=Recorder(), folder=folder,
        )  # fmt: skip
        self.places = [Place(self.world, number) for number in range(num_nodes)]
        self.rosters: list[bytes] = []
        self.newest: Roster | None = None
        if learners:
            self.sign(add=[self.places[number].peer for number in learners], until=self.clock.unix() + TIME_S)

    async def __aenter__(self) -> Siege:
        for number in range(len(self.places)):
            self.start(number)
        await self.until(lambda: all(life.stores.versions.head.step > 1 for life in self.lives), 60)
        return self

    async def __aexit__(self, *failure: object) -> None:
        for place in self.places:
            if place.life is not None:
                await place.life.kill()
            place.database.close()

    # -- the swarm --------------------------------------------------------------------------------------------------

    @property
    def lives(self) -> list[Life]:
        return [place.life for place in self.places if place.life is not None]

    def life(self, number: int) -> Life:
        life = self.places[number].life
        assert life is not None
        return life

    def start(self, number: int) -> Life:
        place = self.places[number]
        life = place.life = Life(self.world, place, (self.places[0].address, self.places[1].address))
        if number in self.engines:
            engine, pace = self.engines[number](), self.world.pace
            life.engine.open = lambda setup: EngineScript(setup, pace, Gpu(), engine)
        return life

    async def kill(self, life: Life) -> None:
        await life.kill()
        next(place for place in self.places if place.life is life).end_life()

    def leader(self) -> Life | None:
        return next((life for life in self.lives if life.stores.leadership.leads), None)

    async def until(self, holds: Callable[[], object], within_s: float) -> float:
        """Wait until this holds, and return how long it took."""
        began = self.clock.monotonic()
        while not holds():
            assert self.clock.monotonic() - began < within_s, f"not within {within_s} s"
            await asyncio.sleep(0.05)
        return self.clock.monotonic() - began

    def are_on(self, manifest_id: Hash, lives: Collection[Life] | None = None) -> int:
        """How many nodes run this version or one made from it."""
        versions = [life.stores.versions for life in (self.lives if lives is None else lives)]
        return sum(each.tree.is_on_chain(each.head_id, manifest_id) for each in versions)

    def sign(self, give_to: int = 0, **changes) -> bytes:
        """Sign the next roster as the founder, and give it to one node, as `p2prl swarm` does."""
        self.newest = make_roster(self.newest, self.clock.unix(), **changes)
        self.rosters.append(codec.sign_record(self.newest, self.founder, self.recipe.swarm_id))
        replace_file(self.places[give_to].home.of(self.recipe.swarm_id).roster, self.rosters[-1])
        return self.rosters[-1]

    # -- its attackers ----------------------------------------------------------------------------------------------

    def publish_alone(self, life: Life, *, num_groups: int = GROUPS_PER_STEP, term: int | None = None) -> Hash:
        """Publish other weights with the node's key, by its own vote, trained on groups that nobody made."""
        versions, me = life.stores.versions, life.context.me
        parent, home = versions.head, life.context.home
        evil = codec.content_hash(b"evil" + versions.head_id) * (WEIGHTS_BYTES // 32)
        stored = store_version(lambda path: write_version(path, evil), Folders(home.states, home.blobs), (), True)
        term = parent.term + 1 if term is None else term
        report = StepReport(
            version=Version(term, parent.step + 1, stored.hash), path=str(stored.path), contents=stored.contents,
            on_policy_ess=1.0, metrics={"age_mean": 0.0, "age_max": 0.0}, num_answers=1, num_tokens=1, wall_s=1.0,
            log_ratios=(),
        )  # fmt: skip
        invented = [codec.content_hash(b"never made %d %d" % (parent.step, number)) for number in range(num_groups)]
        vote = life.context.sign_record(Vote(term, me, me, (me,)))
        versions.tree._max_batch = max(num_groups, self.recipe.learner.max_batch)  # its own node checks nothing
        versions.files.found_state(report.version.hash)
        versions.adopt(versions.sign(report, [TrainedGroup(each, 1.0, 8, "") for each in invented], (vote,)))
        return versions.head_id

    async def claim(self, life: Life, for_s: float = 5.0) -> None:
        """Gossip leases for the node's own head, whoever leads."""
        versions = life.stores.versions
        head, head_id, num_groups = versions.head, versions.head_id, versions.num_groups
        for number in range(int(for_s)):
            lease = Lease(head.term, life.context.me, 1000 + number, head, head_id, 900, num_groups)
            await life.context.transport.publish(VOTERS, signed := life.context.sign_record(lease))
            await life.context.transport.publish(EVERYBODY, compressed(signed, life.context.swarm, life.context.me))
            await asyncio.sleep(1.0)

    async def stranger(self, number: int, roster: bytes = b"", mark: bytes = b"") -> tuple[Identity, MemoryTransport]:
        """Join with a new key that answers hello, refuses its vote, and serves what it is given as the newest roster."""
        key = identity_of(77, number)
        transport, swarm = self.network.transport(key.peer_id), self.recipe.swarm_id

        def answer(body: Callable[[], bytes]) -> Callable[[str, bytes], Awaitable[bytes]]:
            async def handler(peer: str, question: bytes) -> bytes:
                return body()

            return handler

        def hello() -> bytes:
            return codec.encode(Hello(key.peer_id, bytes(8), swarm, "", WIRE_SCHEMAS, "", self.clock.unix(), mark))

        transport.serve(HELLO, answer(hello))
        transport.serve("vote", answer(lambda: codec.encode(VoteReply(b"", "lease_alive", b""))))
        transport.serve("p2prl/roster", answer(lambda: roster))
        await transport.start()
        await transport.join([self.places[number % 2].address])
        return key, transport


async def trains_on(siege: Siege, within_s: float = 30.0) -> None:
    """Wait until every node has a version that a learner made after now."""
    head = max(life.stores.versions.head.step for life in siege.lives)
    await siege.until(lambda: all(life.stores.versions.head.step > head for life in siege.lives), within_s)


def besieged(**options) -> Callable[[Callable[[Siege], Awaitable[None]]], Callable[[Path], None]]:
    """Make a test of a program that attacks a swarm which trains already."""

    def decorate(program: Callable[[Siege], Awaitable[None]]) -> Callable[[Path], None]:
        @functools.wraps(program)
        def test(memory_path: Path) -> None:
            async def attack() -> None:
                async with Siege(memory_path, **options) as siege:
                    await program(siege)

            run(attack)

        del test.__wrapped__  # pytest would ask for the program's own argument
        return test

    return decorate


def run(program: Callable[[], Awaitable[None]]) -> None:
    """Run a test's program in virtual time."""
    with decoding_once(), asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())
