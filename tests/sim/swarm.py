"""Run a scenario: the real loops and decisions of N nodes, on the memory transport.

`run` plays a scenario to its end and returns a `Trace`. `play` runs a program beside it, which can inspect and disturb the
swarm. Under virtual time, minutes take seconds and the same seed gives the same trace; on a real event loop the same swarm
runs in real time.
"""

import asyncio
import contextlib
import functools
import gc
import math
import shutil
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Sequence
from pathlib import Path
from unittest import mock

from blake3 import blake3

from p2prl.core.lineage import read_successor
from p2prl.core.members import Members
from p2prl.core.supervisor import end_tasks
from p2prl.data import demonstrations
from p2prl.founder_code import consent
from p2prl.leadership.make_roster import make_roster
from p2prl.recipe import UNSAID, Recipe
from p2prl.recipe.presets import TOOL_REVISION
from p2prl.recipe.sections import (
    EnvironmentSection,
    EvalSection,
    LearnerSection,
    ModelSection,
    RewardSection,
    SamplingSection,
    ToolsSection,
    WarmStartSection,
)
from p2prl.recipe.values import SCHEMA
from p2prl.records import Manifest, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import replace_file
from p2prl.runtime.tasks import TaskSet
from p2prl.trust.store import NEW_GROUPS
from p2prl.versions.chain.credit import groups_by_learner
from p2prl.versions.chain.manifest import short_id
from p2prl.versions.chain.tree import OrderKey
from p2prl.versions.deltas import delta_format
from p2prl.versions.store import Versions
from tests.sim import scenarios
from tests.sim.event_loop import VirtualLoop, context_of, is_asleep
from tests.sim.life import Life, Place, World, added, identity_of
from tests.sim.long_run_limits import shrunk_limits
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import LAST, LEADER, NEW_RECIPE, Scenario
from tests.sim.scripted_ports import base_weights, write_version
from tests.sim.trace import End, Fall, Groups, HeadMove, LeaderMove, Published, Recorder, Step, Trace
from tests.successors import sign, successor_of

SAMPLE_S = 0.25
LEARNERS_S = 1e7  # time of the learners in the founder's roster
LARGE = 100  # nodes
MIN_S = 1e-3  # less may be below a virtual clock's resolution: it would stand still
SWITCH_S = 2.0  # in which a node starts again with a successor; the fetch of its first version is not simulated
CONNECTIONS_S = 30.0  # of a partition or a sleep, after which connections are closed
RARE_POLLS = {
    "p2prl.core.supervisor.LAG_PERIOD_S": 10.0,
    "p2prl.learner.loop.POLL_S": 1.0,
    "p2prl.rollout.loop.IDLE_S": 1.0,
    "p2prl.groups.exchange.TICK_S": 1.0,
    "p2prl.leadership.store.TICK_S": 1.0,
}
Watch = Callable[[float, Sequence[Place]], None]  # called with the time and all nodes, every SAMPLE_S


def run(scenario: Scenario, watch: Watch | None = None) -> Trace:
    """`simulate` on a loop of its own, in a folder that is removed."""
    thresholds = gc.get_threshold()
    if scenario.num_nodes >= LARGE:  # the nodes' objects live long: looking at them all the time takes half of the run
        gc.set_threshold(500_000, 50, 100)
    try:
        with _folder() as folder, _constants(scenario), decoding_once():
            with asyncio.Runner(loop_factory=VirtualLoop) as runner:
                return runner.run(simulate(scenario, Path(folder), watch))
    finally:
        gc.set_threshold(*thresholds)


def play[T](scenario: Scenario, program: Callable[[Swarm], Awaitable[T]]) -> T:
    """Run `program` while the scenario goes on, in virtual time. The scenario's `duration_s` is the limit for both."""

    async def both(folder: Path) -> T:
        swarm = Swarm(scenario, folder)
        agenda = asyncio.create_task(swarm.follow_agenda())
        try:
            async with asyncio.timeout(scenario.duration_s):
                await asyncio.sleep(scenario.stagger_s * scenario.num_nodes)
                return await program(swarm)
        finally:
            await end_tasks([agenda])
            await swarm.close()

    with _folder() as folder, _constants(scenario), decoding_once(), asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(both(Path(folder)))


def decoding_once():
    """Return a context in which nodes that decode the same bytes of a delta share the result."""
    unpack = delta_format.unpack
    cached = functools.lru_cache(256)(lambda data, sizes: unpack(memoryview(data), sizes))
    return mock.patch.object(delta_format, "unpack", lambda data, sizes: cached(bytes(data), tuple(sizes)))


def _folder() -> tempfile.TemporaryDirectory[str]:
    memory = Path("/dev/shm")  # many small files that nobody keeps
    return tempfile.TemporaryDirectory(prefix="p2prl-simulate-", dir=memory if memory.is_dir() else None)


@contextlib.contextmanager
def _constants(scenario: Scenario) -> Iterator[None]:
    with contextlib.ExitStack() as stack:
        for name, period_s in RARE_POLLS.items() if scenario.polls_rarely else ():
            stack.enter_context(mock.patch(name, period_s))
        if not scenario.lets_rest:
            stack.enter_context(mock.patch("p2prl.node.loops.DutyServer"))
        if scenario.shrinks_limits:
            stack.enter_context(shrunk_limits())
        yield


async def simulate(scenario: Scenario, folder: Path, watch: Watch | None = None) -> Trace:
    """From the first node's start to the scenario's end, when all are killed."""
    swarm = Swarm(scenario, folder, watch)
    try:
        return await swarm.run()
    finally:
        await swarm.close()


def demonstrations_of(scenario: Scenario) -> bytes:
    return demonstrations.encode_file(
        demonstrations.Demonstration(
            [{"role": "user", "content": f"{number}+0="}], [{"role": "assistant", "content": f"{number}"}]
        )
        for number in range(scenario.learning.num_demonstrations)
    )


def recipe_of(scenario: Scenario, base_hash: bytes) -> Recipe:
    """Return a new recipe with the scenario's settings. Scripted trainers have no adapter, so it trains all weights."""
    numbers = scenario.learning
    content = demonstrations_of(scenario)
    penalty = {"kl_base": 0.04, "kl_reference": "warm_start"} if numbers.has_kl_penalty else {}
    learner = NEW_RECIPE.learner.model_dump(exclude_unset=True, exclude={"training", "lora"})
    learner |= {key: getattr(numbers, key) for key in numbers.__struct_fields__ if key in LearnerSection.model_fields}
    return Recipe(
        schema=SCHEMA if scenario.num_learners else UNSAID,
        name="simulated",
        revision=NEW_RECIPE.revision,
        invite_only=scenario.is_invite_only,
        model=ModelSection(source="builtin:addition", hash=base_hash.hex()),
        environment=EnvironmentSection(name="addition", max_turns=numbers.tool_turns or 1),
        tools=ToolsSection(functions=("tool",), revision=TOOL_REVISION) if numbers.tool_turns else ToolsSection(),
        reward=RewardSection(file="rewards.py", hash="0" * 64, functions=("f",))
        if numbers.scorers
        else RewardSection(),
        sampling=SamplingSection(
            group_size=numbers.group_size,
            max_new_tokens=numbers.max_new_tokens,
            draws="dictated" if numbers.is_dictated else "free",
        ),
        objective=NEW_RECIPE.objective.model_copy(update=penalty),
        warm_start=WarmStartSection(hash=blake3(content).hexdigest() if content else ""),
        learner=LearnerSection(
            **learner,
            founder=founder_of(scenario.seed).peer_id if scenario.num_learners else "",
        ),
        eval=EvalSection(prompts=numbers.eval_prompts, every=numbers.eval_every)
        if numbers.eval_prompts
        else EvalSection(prompts=0),
    )


def founder_of(seed: int) -> Identity:
    return identity_of(seed, -1)


class Swarm:
    def __init__(self, scenario: Scenario, folder: Path, watch: Watch | None = None) -> None:
        self.scenario, self._watch = scenario, watch
        self.recorder = Recorder()
        base_path = folder / "base"
        base_hash = write_version(base_path, base_weights(scenario.pace))
        clock = LoopClock()
        self.world = World(
            recipe=recipe_of(scenario, base_hash),
            base_path=base_path,
            pace=scenario.pace,
            seed=scenario.seed,
            clock=clock,
            network=MemoryNetwork(scenario.seed, scenario.conditions, self.recorder.message),
            recorder=self.recorder,
            folder=folder,
            up=scenario.up,
            down=scenario.down,
            cache_bytes=scenario.cache_bytes,
        )
        self.places = [Place(self.world, number) for number in range(scenario.num_nodes)]
        for place in self.places:
            place.pace = scenario.paces.get(place.number)
            if digest := self.world.recipe.warm_start.hash:
                replace_file(place.home.datasets / demonstrations.file_name(digest), demonstrations_of(scenario))
        self.world.network.links = {self.places[number].peer: link for number, link in scenario.links.items()}
        for number in scenario.learning.scorers:
            consent.decide(self.places[number].home, self.world.recipe.reward.hash, True)
        self._number_of = {place.peer: place.number for place in self.places}
        if scenario.num_learners:
            self._name_learners(self.places[: scenario.num_learners])
        self.faulty_cards: set[int] = set()  # nodes that have had wrong gradients
        self.exploited = (0.0, 0.0)  # The versions that are published between these times exploit the reward.
        self.is_broken: Callable[[Version], bool] = lambda version: False
        self.removals: dict[int, tuple[float, float]] = {}  # from when to when a node was shut out
        self.swarm_id = self.world.recipe.swarm_id  # of the newest recipe
        self._newest = 0  # step of any head
        self._last = -1  # node of the event before
        self._tasks = TaskSet()  # faults that are under way
        self._dying: set[int] = set()

    def _agenda(self) -> list[tuple[float, scenarios.Event]]:
        scenario = self.scenario
        began = self.now
        plan = [(began + index * scenario.stagger_s, node) for index, node in enumerate(scenario.first_nodes)]
        starts = [(at, scenarios.Join(at, node)) for at, node in plan]
        events = [(began + event.at, event) for event in scenario.events]
        return sorted([*starts, *events], key=lambda item: item[0])  # stable: as given where times are equal

    async def follow_agenda(self) -> None:
        for at, event in self._agenda():
            await asyncio.sleep(at - self.now)
            await self.happen(event)

    async def run(self) -> Trace:
        scenario, clock = self.scenario, self.world.clock
        began = clock.monotonic()
        agenda = self._agenda()
        ends_at = began + scenario.duration_s
        while clock.monotonic() < ends_at and not 0 < scenario.num_versions <= self._newest:
            while agenda and agenda[0][0] <= clock.monotonic():
                await self.happen(agenda.pop(0)[1])
            self._sample()
            due = agenda[0][0] if agenda else ends_at
            await asyncio.sleep(max(MIN_S, min(SAMPLE_S, due - clock.monotonic(), ends_at - clock.monotonic())))
        self._sample()
        return self._trace()

    async def close(self) -> None:
        await end_tasks(self._tasks)
        for place in self.places:
            if place.life is not None:
                await place.life.kill()
            place.database.close()

    def _name_learners(self, learners: Sequence[Place]) -> None:
        """Give the founder's roster to the first node, from which the others get it."""
        world, now = self.world, self.world.clock.unix()
        roster = make_roster(None, now, until=now + LEARNERS_S, add=[place.peer for place in learners])
        signed = codec.sign_record(roster, founder_of(world.seed), world.recipe.swarm_id)
        replace_file(self.places[0].home.of(world.recipe.swarm_id).roster, signed)
        for place in learners if self.scenario.knows_workers else ():
            rows = [(other.peer, float(NEW_GROUPS), 0.0, now) for other in self.places]
            place.database.run_each("INSERT INTO standings (peer, good, bad, at) VALUES (?, ?, ?, ?)", rows)

    # -- for programs -----------------------------------------------------------------------------------------------

    @property
    def now(self) -> float:
        return self.world.clock.monotonic()

    @property
    def lives(self) -> dict[int, Life]:
        """The nodes that run and are awake."""
        return {place.number: place.life for place in self.places if place.life and not is_asleep(place.peer)}

    @property
    def is_calm(self) -> bool:
        """Whether no fault that ends by itself is under way."""
        return not self._tasks

    @property
    def has_only_own_faults(self) -> bool:
        """Whether all faults under way are failures of single machines' parts, and there is one."""
        return 0 < len(self._tasks) == sum(len(place.own_faults) for place in self.places)

    def members_at(self, number: int) -> Members:
        return Members(self.places[number].home, self.world.recipe.root_id)

    def invite(self, number: int) -> None:
        self.members_at(number).accept(self.members_at(0).ticket)

    def name_learner(self, number: int) -> None:
        """Sign a roster with this node in the home of the first one that runs."""
        context = self.lives[min(self.lives)].context
        now = context.unix()
        roster = make_roster(context.rosters.newest, now, until=now + LEARNERS_S, add=[self.places[number].peer])
        context.rosters.take(codec.sign_record(roster, founder_of(self.scenario.seed), context.swarm))

    def leader(self) -> int | None:
        leaderships = ((life.stores.leadership, number) for number, life in self.lives.items())
        return max(((each.term, number) for each, number in leaderships if each.leads), default=(0, None))[1]

    def best(self) -> Versions:
        """Return the versions of the node with the best head."""

        def rank(life: Life) -> tuple[bool, OrderKey]:
            return life.context.swarm == self.swarm_id, life.stores.versions.tree.key(life.stores.versions.head_id)

        return max(self.lives.values(), key=rank).stores.versions

    def chain(self) -> list[Published]:
        """Return the versions of the best chain, the oldest first."""
        return list(self.recorder.ancestry(self.best().head_id).values())[::-1]

    def trained_by(self, since: float = 0.0) -> Counter[int]:
        """Count the groups of each node (-1: other keys) in the best chain's versions from `since` on."""
        groups = (group for version in self.chain() if version.at >= since for group in version.groups)
        return Counter(self._number_of.get(group.worker, -1) for group in groups)

    async def until(self, holds: Callable[[], object], within_s: float, every_s: float = 0.5) -> bool:
        """Wait until `holds()`; return False if it does not in time."""
        ends_at = self.now + within_s
        while not holds():
            if self.now >= ends_at:
                return False
            await asyncio.sleep(every_s)
        return True

    # -- events -----------------------------------------------------------------------------------------------------

    async def happen(self, event: scenarios.Event) -> None:
        match event:
            case scenarios.Kill(_, node):
                await self.kill(self._place(node).number)
            case scenarios.Restart(_, node) | scenarios.Join(_, node):
                self.start(self._place(node).number)
            case scenarios.Leave(_, node):
                place = self._place(node)
                if place.life is not None:
                    self._spawn(self._leave(place, place.life))
            case scenarios.Partition(_, side):
                self._wall({self._place(node).peer for node in side})
            case scenarios.Silence(_, node, for_s):
                place = self._place(node)
                if place.life is not None:
                    self._fell(place, place.life)
                    self._silence(place, place.life, for_s)
            case scenarios.Heal():
                self.world.network.heal()
            case _:
                self._spawn(self.suffer(event))

    async def suffer(self, fault: scenarios.Passing) -> None:
        """Begin a fault now, and return when it is over."""
        match fault:
            case scenarios.Crash(_, node, for_s):
                await self._crash([self._place(node).number], for_s)
            case scenarios.Rest(_, node, for_s):
                await self._rest(self._place(node), for_s)
            case scenarios.LearnersDown(_, for_s):
                validators = {
                    self._number_of[peer]
                    for life in self.lives.values()
                    for peer in life.stores.leadership.validators()
                }
                among_friends = sorted({*range(self.scenario.num_bootstraps), *validators})
                await self._crash(range(self.scenario.num_learners) or among_friends, for_s)
            case scenarios.BadJudge(_, for_s):
                self.world.bad_judges.append(fault)
                await asyncio.sleep(for_s)
                self.world.bad_judges.remove(fault)
            case scenarios.OwnFault(_, node, for_s, kind):
                place = self._place(node)
                place.own_faults.append(kind)
                if kind == "gradient":
                    self.faulty_cards.add(place.number)
                await asyncio.sleep(for_s)
                place.own_faults.remove(kind)
            case scenarios.Continue():
                await self._continue()
            case scenarios.Remove(_, node, for_s):
                await self._remove(self._place(node), for_s)
            case scenarios.TakeTurns(_, side, for_s):
                await self._crash([place.number for place in self.places if place.number not in side], for_s)
                await self._crash(side, for_s)
            case scenarios.Night():
                await self._night(fault)
            case scenarios.Cut(_, side, for_s, one_way):
                await self._cut([self._place(node).peer for node in side], for_s, one_way)
            case scenarios.Sleep(_, node, for_s):
                await self._sleep(self._place(node), for_s)
            case scenarios.Skew(_, node, for_s, by_s):
                clock = self._place(node).clock
                clock.skew_s += by_s
                await asyncio.sleep(for_s)
                clock.skew_s -= by_s
            case scenarios.BadDisk(_, node, for_s, is_full):
                await self._spoil(self._place(node), for_s, is_full)
            case scenarios.SlowBatch(_, node, for_s):
                if life := self._place(node).life:
                    life.engine.delay_s = for_s
                    await self.until(lambda: not life.engine.delay_s, for_s, 1.0)
                    life.engine.delay_s = 0.0
                    await asyncio.sleep(for_s)

    def start(self, number: int) -> None:
        """Start a node, unless it runs or its disk keeps it from starting."""
        place = self.places[number]
        if place.life is None and not place.is_disk_bad:
            bootstraps = tuple(other.address for other in self.places[: self.scenario.num_bootstraps])
            place.life = Life(self.world, place, bootstraps)
            place.life.loops.succession.on_switch = lambda: self._spawn(self._crash([number], SWITCH_S))

    async def kill(self, number: int) -> None:
        """Kill a node, unless it is suspended."""
        place = self.places[number]
        if place.life is not None and number not in self._dying and not is_asleep(place.peer):
            self._dying.add(number)
            self._fell(place, place.life)
            await place.life.kill()
            self._ended(place)
            self._dying.remove(number)

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        self._tasks.add(asyncio.create_task(work, context=context_of("")))

    async def _crash(self, numbers: Sequence[int], for_s: float) -> None:
        for number in numbers:
            await self.kill(number)
        await asyncio.sleep(for_s)
        for number in numbers:
            self.start(number)

    async def _rest(self, place: Place, for_s: float) -> None:
        if place.life is not None:
            self._pause(place, for_s)
            await asyncio.sleep(for_s)
            self._resume(place)

    async def _night(self, night: scenarios.Night) -> None:
        morning = len(self.recorder.published) + night.num_versions
        longest_s = night.num_versions * (self.scenario.pace.step_s + self.scenario.learning.longest_wait_s)
        for number in night.side:
            if night.is_paused:
                self._pause(self.places[number], int(longest_s) + 60)
            else:
                await self.kill(number)
        await self.until(lambda: len(self.recorder.published) >= morning, longest_s, 1.0)
        for number in night.side:
            if night.is_paused:
                self._resume(self.places[number])
            else:
                self.start(number)

    async def roll_back(self, rollback: scenarios.Rollback) -> None:
        owner = self.lives[0]
        versions = owner.stores.versions
        await versions.wait_for_weights()
        good = versions.head_id
        began = self.now
        scored = versions.head.step + 2 * self.scenario.learning.eval_every + 2
        version_s = self.scenario.pace.step_s + self.scenario.learning.longest_wait_s
        with versions.reading(versions.head):
            self.exploited = began, math.inf
            await self.until(lambda: versions.head.step >= scored, rollback.num_versions * version_s, 1.0)
            for number in rollback.side:
                await self.kill(number)
                if rollback.loses_deltas:
                    shutil.rmtree(self.places[number].home.of(self.swarm_id).blobs)
                    self.places[number].has_lost_deltas = True
            self.exploited = began, self.now
            owner.context.rosters.go_on_from(good, owner.context.identity)
            await self._night(scenarios.Night(self.now, (), rollback.num_versions))
        if rollback.continues:
            await self._continue()
        for number in rollback.side:
            self.start(number)

    def _pause(self, place: Place, for_s: float) -> None:
        if place.life is not None:
            self._fell(place, place.life)
            place.life.context.pause.pause(f"{for_s}s")

    def _resume(self, place: Place) -> None:
        place.home.limits_file.unlink(missing_ok=True)  # a later life has no sensors that would end the pause
        if place.life is not None:
            place.life.context.pause.resume()

    async def stop(self, number: int) -> None:
        """As `p2prl stop` does."""
        await self._leave(self.places[number], self.lives[number])

    async def _remove(self, place: Place, for_s: float) -> None:
        if place.peer not in self.members_at(0).known() or not self.members_at(place.number).has_had_members:
            return
        owner = self.places[0]
        others = [other.peer for other in self.places if other is not place]
        self.removals[place.number] = self.now, self.now + for_s
        self.members_at(0).replace_secret(owner.identity, owner.clock.unix(), others, [place.peer])
        await asyncio.sleep(for_s)
        self.members_at(0).replace_secret(owner.identity, owner.clock.unix(), [*others, place.peer], [])

    async def _continue(self) -> None:
        def learners() -> list[Life]:
            return [
                life
                for life in self.lives.values()
                if life.context.can_learn and not (life.fatal or life.context.pause.current)
                if not self.scenario.is_invite_only or life is self.places[0].life
                if not self.is_broken(life.stores.versions.head)  # A successor would have nothing to go back to.
            ]

        while not await self.until(learners, 60.0, 1.0):
            if len(self._tasks) == 1:  # no other fault will restart a learner that its disk or clock has stopped
                self.start(0)
        context, versions = learners()[0].context, learners()[0].stores.versions
        await versions.wait_for_weights()
        shutil.copyfile(versions.state_path(versions.head), self.world.folder / versions.head.hash.hex())
        recipe = successor_of(context.recipe, versions.head, learner={"learning_rate": 1e-4})
        if self.scenario.is_invite_only:
            signed = sign(context.recipe, recipe, context.identity, ancestors=[name for name, _ in versions.history()])
        else:
            signed = sign(context.recipe, recipe, founder_of(self.scenario.seed), context.rosters.newest.learners)
        context.lineage.add(read_successor(signed, context.recipe))
        context.lineage.choose(recipe.swarm_id, by_owner=True)
        self.swarm_id = recipe.swarm_id

    async def _cut(self, side: Sequence[str], for_s: float, one_way: bool = False) -> None:
        mend = self._wall(set(side), one_way)
        await asyncio.sleep(min(for_s, CONNECTIONS_S))
        if for_s > CONNECTIONS_S and not one_way:
            self.world.network.disconnect(side)
        await asyncio.sleep(for_s - CONNECTIONS_S)
        mend()

    async def _sleep(self, place: Place, for_s: float) -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        if place.number not in self.lives or place.number in self._dying:
            return
        loop.suspend(place.peer)
        place.clock.stopped_at = place.clock.monotonic()
        try:
            await self._cut([place.peer], for_s)
        finally:
            place.clock.slept_s += loop.resume(place.peer)
            place.clock.stopped_at = None

    async def _spoil(self, place: Place, for_s: float, is_full: bool) -> None:
        if place.is_disk_bad:
            return
        life = place.life
        place.spoil_disk(True)
        if life and is_full:
            life.context.pause.disk(True, "the disk is full", "free some space")
        await asyncio.sleep(for_s)
        place.spoil_disk(False)
        if life:
            life.context.pause.disk(False, "", "")

    async def _leave(self, place: Place, life: Life) -> None:
        await life.leave()
        if place.life is life:
            self._ended(place)

    def _silence(self, place: Place, life: Life, for_s: float) -> None:
        mend = self._wall({place.peer})
        life.freeze()

        def end() -> None:
            life.thaw()
            mend()

        asyncio.get_running_loop().call_later(for_s, end)

    def _wall(self, side: set[str], one_way: bool = False) -> Callable[[], None]:
        return self.world.network.partition(side, {place.peer for place in self.places} - side, one_way=one_way)

    def _fell(self, place: Place, life: Life) -> None:
        stores = life.stores
        waiting = tuple(row.id.hex() for row in stores.groups.to_train())
        term = max(stores.leadership.term, stores.versions.head.term)
        self.recorder.falls.append(Fall(self.now, place.number, stores.leadership.leads, term, waiting))

    def _ended(self, place: Place) -> None:
        self.recorder.gone(place.number)
        place.end_life()

    def _place(self, node: int) -> Place:
        """A node by its number, or the leader, or the node before."""
        if node == LEADER:
            node = self.leader() or 0
        elif node == LAST:
            node = self._last
        self._last = node
        return self.places[node]

    # -- what is seen -----------------------------------------------------------------------------------------------

    def _sample(self) -> None:
        now = self.world.clock.monotonic()
        for place in self.places:
            if place.life is None:
                continue
            versions, leadership, node = place.life.stores.versions, place.life.stores.leadership, place.number
            head = versions.head
            self._newest = max(self._newest, head.step)
            self.recorder.head(HeadMove(now, node, str(head), head.term, head.step, versions.num_groups))
            self.recorder.leader(LeaderMove(now, node, leadership.term, self._number_of.get(leadership.leader, -1)))
        if self._watch is not None:
            self._watch(now, self.places)

    def _trace(self) -> Trace:
        steps, behind = self._steps()
        recorder = self.recorder
        sent: tuple[tuple[str, int], ...] = ()
        refused: tuple[tuple[str, int], ...] = ()
        for place in self.places:
            totals = place.totals()
            sent, refused = added(sent, dict(totals.sent)), added(refused, dict(totals.refused))
        ends = tuple(self._end(place, behind) for place in self.places)
        groups = Groups(
            made=sum(place.totals().made for place in self.places),
            trained=sum(len(step.groups) for step in steps if step.on_chain),
            refused=dict(refused),
            workers=self._workers(),
            dropped=self._dropped(),
        )
        seen = (recorder.heads, recorder.leaders, recorder.falls, recorder.faults, steps, ends, groups, sent)
        return Trace(
            heads=tuple(recorder.heads),
            leaders=tuple(recorder.leaders),
            steps=steps,
            falls=tuple(recorder.falls),
            faults=tuple(recorder.faults),
            ends=ends,
            groups=groups,
            sent_bytes=dict(sent),
            warnings=dict(sorted(recorder.warnings.items())),
            num_messages=recorder.num_messages,
            digest=recorder.digest(seen),
        )

    def _steps(self) -> tuple[tuple[Step, ...], dict[bytes, int]]:
        """Every version known to a living node; how far each on the best chain is behind its head."""
        living = [place.life.stores.versions for place in self.places if place.life is not None]
        signed = {id: data for versions in living for id, data in versions.table.all()}
        manifests = {
            id: codec.verify_record(data, Manifest, self.world.recipe.swarm_id).record for id, data in signed.items()
        }
        behind: dict[bytes, int] = {}
        if living:
            # The best of all heads, as any node that knows them all would choose.
            best = max(living, key=lambda versions: versions.tree.key(versions.head_id))
            behind = {id: index for index, id in enumerate(best.tree.ancestors(best.head_id))}
        steps, whole = [], {short_id(bytes.fromhex(group)): group for group in self._workers()}
        for id, manifest in sorted(manifests.items(), key=lambda item: (item[1].version.step, item[0])):
            version, metrics = manifest.version, manifest.metrics
            steps.append(
                Step(
                    version=str(version),
                    term=version.term,
                    step=version.step,
                    num_equal=int(manifest.metrics.get("equal_reward_groups", 0)),
                    learner=self._number_of[manifest.learner],
                    groups=tuple(whole.get(group, group.hex()) for group in manifest.group_ids),
                    at=manifest.published_at - self.world.clock.unix() + self.world.clock.monotonic(),
                    age_mean=metrics.get("age_mean", 0.0),  # A warm start has no ages.
                    age_max=metrics.get("age_max", 0.0),
                    on_chain=id in behind,
                    shares={self._number_of[peer]: num for peer, num in groups_by_learner(manifest).items()},
                    parts=tuple((self._number_of[part.member], part.checked) for part in manifest.parts),
                    optimiser_steps=int(metrics.get("optimiser_steps", 0)),
                )
            )
        return tuple(steps), behind

    def _end(self, place: Place, behind: dict[bytes, int]) -> End:
        if place.life is None:
            return End(place.number, False, "", None, ())
        versions = place.life.stores.versions
        waiting = tuple(row.id.hex() for row in place.life.stores.groups.own_waiting())
        return End(place.number, True, str(versions.head), behind.get(versions.head_id), waiting)

    def _workers(self) -> dict[str, int]:
        return {group.hex(): made.node for group, made in self.recorder.made.items()}

    def _dropped(self) -> dict[str, str]:
        dropped: dict[str, str] = {}
        for place in self.places:
            sql = "SELECT id, reason FROM groups WHERE own = 1 AND trained = 0 AND state = 'dropped' ORDER BY rowid"
            dropped.update({row[0].hex(): row[1] for row in place.database.run(sql)})
        return dropped
