"""A seeded search for faults of the protocol, in the manner of FoundationDB's and TigerBeetle's simulators.

A seed gives a `Scenario`: a swarm of honest nodes, and faults that all end. `check` runs it, watches the nodes while the
faults last, and then demands that the swarm heals. A scenario replays exactly, `shrink` cuts it down, and saved in
`regressions/` it is a test.
"""

import asyncio
import random
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sized
from functools import partial
from typing import NamedTuple
from unittest import mock

import msgspec
from msgspec.structs import replace

from p2prl.evaluation.loops.curve_exchange import CurveExchange
from p2prl.groups.outcomes import REMOVED, SCREENED_OUT, UNDONE
from p2prl.leadership import heirs
from p2prl.learner.batch import SHORT_NOTICE, SHORT_STEPS
from p2prl.node import removal_pin
from p2prl.node.notices import branch_notices, contribution
from p2prl.trust.reputation import INNOCENT
from tests.sim import best_versions, long_run_limits, lost_versions, scores
from tests.sim.life import Life
from tests.sim.memory_transport import Conditions, Link
from tests.sim.reasons import false_reasons
from tests.sim.scenarios import (
    LEADER,
    ONE_TRAINER,
    BadDisk,
    BadJudge,
    Continue,
    Crash,
    Cut,
    Event,
    Join,
    LearnersDown,
    Learning,
    Night,
    OwnFault,
    Pace,
    Remove,
    Rest,
    Rollback,
    Scenario,
    Skew,
    Sleep,
    SlowBatch,
    TakeTurns,
)
from tests.sim.scripted_engine import quality
from tests.sim.scripted_ports import OWN_FAULT
from tests.sim.swarm import Swarm, play
from tests.sim.trace import Published

LONG_EVERY = 32  # seeds; these have faults of half an hour to two hours
SURPLUS_EVERY = 3  # seeds
OTHER_EVERY = 4  # seeds; these are public or older swarms, and the rest have an owner
NIGHTS_SHARE = 0.6  # of the seeds
RETURNING = "members who only return cost no version"
LIMIT_S = 1e6
HEAL_S = 90.0  # and HEAL_VERSIONS, from the last fault to one head. A failed loop starts again within a minute
HEAL_VERSIONS = 6
HANDOVER_S = 120.0  # on top of those, for each broken learner that may get the lead before a healthy one
TURN_VERSIONS = 80  # in which every worker must be trained on
MIN_PACE = 0.8  # of the groups a second that the swarm trains on without faults
PACE_VERSIONS = 12  # over which a pace is measured
WARM_VERSIONS = 6  # before that, without faults
SMALL_CACHE_BYTES = 300_000  # for 8 states, so that audits rebuild old ones
SLOW_UPLINK = 100_000  # bytes a second
GRADIENT_NOTICES = ("false_gradients", "own_gradients_differ")
LOOK_S = 5.0
UNANSWERED_S = 30.0
MAX_ROWS = 256  # of a table that does not record history
GROWTH_VERSIONS = 6  # between two measurements of the tables
GROWTH_ROUNDS = 8  # a table leaks if it grows in each of them
MAX_TASKS = 64  # of a node
HISTORY = {  # tables without a `maxlen` that grow with the run, and their limits
    "Versions.known": 1024,
    "FactReader._steps": 512,
    "EvaluationStore.comparable": 256,  # This is a bounded sample of the scores of each recipe.
    "EvaluationStore.ranked": 256,
    "VersionTree._links": 4096,
    "VersionTree._by_version": 4096,
    "VersionTree._chain": 4096,
    "VersionTree._trained": 65536,
    "ValidVersions._ids": 4096,
    "_QuotaController._announced": 257,
    "WeightStore._content_bytes": 1024,
    "WeightStore._state_bytes": 1024,
    "WeightStore._in_memory": 64,
    "MemoryFiles._reserved_bytes": 64,
    "MemoryFiles._retired": 16,
}


class Violation(NamedTuple):
    invariant: str
    detail: str

    def __str__(self) -> str:
        return f"{self.invariant}: {self.detail}"


class Result(msgspec.Struct, frozen=True):
    """`digest` names every message of the run."""

    violations: tuple[Violation, ...]
    virtual_s: float
    num_versions: int
    healed_after_s: float
    digest: str


def scenario_of(seed: int) -> Scenario:
    scenario = _with_real_limits(seed)
    source = random.Random(f"nights {seed}")
    is_long = seed % LONG_EVERY == LONG_EVERY - 1
    if source.random() >= NIGHTS_SHARE or is_long:
        return scenario
    scenario = _with_collapses(random.Random(f"collapses {seed}"), _with_nights(source, scenario))
    return _with_rollback(random.Random(f"rollback {seed}"), scenario)


def _with_rollback(source: random.Random, scenario: Scenario) -> Scenario:
    """Let half of the owners take versions back while some friends are away."""
    if not scenario.is_invite_only or source.random() < 0.5:
        return scenario
    side = source.sample(range(1, scenario.num_nodes), source.randint(1, scenario.num_nodes - 1))
    has_successor = any(isinstance(event, Continue) for event in scenario.events)
    continues = not has_successor and source.random() < 0.4
    rollback = Rollback(
        tuple(sorted(side)), long_run_limits.NIGHT_VERSIONS, continues, loses_deltas=source.random() < 0.6
    )
    return replace(scenario, last_rollback=rollback)


def _with_collapses(source: random.Random, scenario: Scenario) -> Scenario:
    """Break the model of most friends' swarms."""
    if not scenario.is_invite_only or source.random() < 0.25:
        return scenario
    collapses = (source.randint(5, 14), source.randint(25, 45))[: source.randint(1, 2)]
    return replace(scenario, collapses=collapses)


def _with_nights(source: random.Random, scenario: Scenario) -> Scenario:
    """Shrink the limits of a long run, and add absences beyond them: one after all faults, and often one among them."""

    def night(at: float) -> Night:
        stays = source.randrange(len(scenario.learning.scorers) or scenario.num_learners or scenario.num_nodes)
        others = [node for node in range(scenario.num_nodes) if node != stays]
        side = source.sample(others, source.choice((len(others), source.randint(2, len(others)))))
        return Night(at, tuple(sorted(side)), long_run_limits.NIGHT_VERSIONS, is_paused=source.random() < 0.3)

    events = list(scenario.events)
    if source.random() < 0.5:
        events.append(night(round(source.uniform(20.0, events[-1].at), 1)))
    return replace(
        scenario,
        events=tuple(sorted(events, key=lambda event: event.at)),
        learning=replace(scenario.learning, max_age=long_run_limits.MAX_AGE, eval_prompts=4, eval_every=4),
        shrinks_limits=True,
        last_night=night(0.0),
        polls_rarely=True,
    )


def _with_real_limits(seed: int) -> Scenario:
    source = random.Random(seed)
    is_long = seed % LONG_EVERY == LONG_EVERY - 1
    is_new = seed % OTHER_EVERY != 0
    num_nodes = source.randint(3, 4) if is_long else source.randint(3, 7)
    num_learners = min(source.choice((0, 1, 2, 3)), num_nodes - 1) * (not is_new)
    step_s = 30.0 if is_long else source.choice((2.0, 4.0, 4.0, 10.0))
    learning = Learning(
        groups_per_step=source.choice((2, 4, 4, 8)),
        longest_wait_s=2 * step_s,
        max_age=256 if is_long else source.choice((8, 16, 256)),
        max_in_flight=source.choice((2, 4, 8)),
        scorers=tuple(range(num_learners or 2)) if source.random() < 0.2 else (),
        is_dictated=bool(num_learners) and source.random() < 0.7,
        eval_prompts=source.choice((0, 0, 32)),
        eval_every=16,
        **ONE_TRAINER | {"committee": source.choice((1, 1, 3)), "surplus": 1, "checkpoint_every": 20},
    )
    if learning.committee > 1 and random.Random(f"revision {seed}").random() < 0.5:
        learning = msgspec.structs.replace(learning, committee=16, batch_growth=4)
    if learning.scorers and seed % 2:
        learning = msgspec.structs.replace(learning, tool_turns=3)
    events = list[Event]()
    at = 20.0 + 2 * step_s
    for _ in range(source.randint(2, 6)):
        at += source.uniform(0, 5 * step_s + 10)
        events.append(_fault(source, round(at, 1), num_nodes, is_long, events))
    if (num_learners or is_new) and source.random() < 0.25:
        events.append(Continue(round(source.uniform(20.0, at), 1)))
    if learning.scorers:
        events += _bad_judges(random.Random(f"judge {seed}"), at)
    events += _own_faults(random.Random(f"own {seed}"), at, num_learners or num_nodes, bool(learning.scorers))
    events += _desktop_faults(random.Random(f"desktop {seed}"), at, num_nodes)
    if is_new:
        events += _friends_faults(random.Random(f"friends {seed}"), at, num_nodes, step_s)
    if is_long:
        events += [SlowBatch(100.0, num_nodes - 1, 1800.0), Sleep(200.0, source.choice((LEADER, 1)), 7200.0)]
    scenario = Scenario(
        num_nodes=num_nodes,
        duration_s=LIMIT_S,
        seed=seed,
        conditions=Conditions(
            latency_s=source.choice((0.01, 0.05)),
            loss=source.choice((0, 0, 0.02)),
            tail=source.choice((0, 0, 1.5, 1.0)),
        ),
        events=tuple(sorted(events, key=lambda event: event.at)),
        pace=Pace(generate_s=source.choice((0.5, 2.0)) * step_s, step_s=step_s, lot_group_s=step_s / 4),
        learning=learning,
        num_bootstraps=source.choice((1, 3)),
        num_learners=num_learners,
        links={node: Link(latency_s=0.2) for node in range(num_nodes) if source.random() < 0.2},
        cache_bytes=source.choice((0, SMALL_CACHE_BYTES)),
        knows_workers=False,
        has_owner=is_new,
        polls_rarely=is_long or source.random() < 0.5,
    )
    scenario = _with_publishing(random.Random(f"publishing {seed}"), scenario)
    if is_new or (num_learners and seed // OTHER_EVERY % 2):
        scenario = _with_new_recipe(random.Random(f"recipe {seed}"), scenario)
    elif seed % SURPLUS_EVERY == 0 and not is_long:
        scenario = _with_surplus(scenario)
    elif source.random() >= 0.6:
        scenario = replace(scenario, learning=replace(learning, surplus=4), knows_workers=source.random() < 0.5)
    source = random.Random(f"speeds {seed}")
    if is_long or source.random() < 0.5:
        return scenario
    return with_speeds(scenario, (1.0, *(source.choice((1.0, 0.4, 0.2)) for _ in range(num_nodes - 1))))


def with_speeds(scenario: Scenario, speeds: tuple[float, ...]) -> Scenario:
    """Let each node train at its own speed, and announce that."""
    pace = replace(scenario.pace, speeds=speeds)
    paces = {node: replace(pace, step_s=pace.step_s / speed) for node, speed in enumerate(speeds)}
    return replace(scenario, pace=pace, paces=paces)


def _with_new_recipe(source: random.Random, scenario: Scenario) -> Scenario:
    """Give the swarm the settings of `recipe new`. In half of the seeds, sharing a step pays."""
    keys = (*ONE_TRAINER, "max_age", "checkpoint_every")
    learning = replace(scenario.learning, **{key: getattr(Learning(), key) for key in keys})
    pace = replace(scenario.pace, has_large_checkpoints=True)
    if source.random() < 0.5:
        pace = replace(pace, lot_group_s=2 * pace.step_s / learning.groups_per_step)
    return replace(scenario, learning=learning, pace=pace, up=source.choice((0, SLOW_UPLINK)))


def _friends_faults(source: random.Random, until: float, num_nodes: int, step_s: float) -> Iterator[Event]:
    def period() -> dict[str, float]:
        return {"at": round(source.uniform(20.0, until), 1), "for_s": round(20 + source.uniform(2, 20) * step_s, 1)}

    if source.random() < 0.5:
        yield Remove(node=source.randrange(1, num_nodes), **period())
    if source.random() < 0.4:
        yield TakeTurns(side=tuple(sorted(source.sample(range(num_nodes), num_nodes // 2))), **period())
    if source.random() < 0.3:
        yield OwnFault(node=source.choice((LEADER, source.randrange(num_nodes))), kind="gradient", **period())


def _desktop_faults(source: random.Random, until: float, num_nodes: int) -> Iterator[Rest | OwnFault]:
    """One owner pauses again and again, and a leader's gradients may not be finite."""
    node = source.choice((LEADER, 0, source.randrange(num_nodes)))
    at = source.uniform(10.0, until)
    for _ in range(source.choice((0, 0, 2, 5))):
        for_s = source.randint(2, 30)
        yield Rest(round(at, 1), node, for_s)
        at += for_s + source.uniform(2, 40)
    if source.random() < 0.25:
        yield OwnFault(round(source.uniform(10.0, until), 1), LEADER, source.choice((10.0, 90.0, 400.0)), "nan")


def _with_surplus(scenario: Scenario) -> Scenario:
    """Make workers quick enough for a surplus."""
    pace = replace(scenario.pace, generate_s=scenario.pace.generate_s / 8, group_s=scenario.pace.step_s / 16)
    return replace(scenario, pace=pace, learning=replace(scenario.learning, group_size=4, surplus=12))


def _with_publishing(source: random.Random, scenario: Scenario) -> Scenario:
    """Let publishing take so long that most crashes of a leader fall into it, and leave some nodes short of memory."""
    encode_s = source.choice((0.0, 0.5, 0.9)) * scenario.pace.step_s
    return replace(
        scenario, pace=replace(scenario.pace, encode_s=encode_s, memory_states=source.choice((0, 2, 64, 64)))
    )


def _bad_judges(source: random.Random, until: float) -> Iterator[BadJudge]:
    for call_s, fails_one_in in source.sample(((2.0, 0), (20.0, 0), (0.0, 1), (10.0, 1), (0.0, 3)), 2):
        yield BadJudge(round(source.uniform(10.0, until), 1), round(source.uniform(10, 150), 1), call_s, fails_one_in)


def _own_faults(source: random.Random, until: float, num_learners: int, has_judge: bool) -> Iterator[OwnFault]:
    kinds = ("memory", "driver", "start", "judge", "judge") if has_judge else ("memory", "driver", "start", "grader")
    for _ in range(source.choice((0, 1, 1, 2))):
        node = source.choice((LEADER, LEADER, source.randrange(num_learners)))
        for_s = source.uniform(*source.choice(((1, 30), (30, 150), (30, 150), (300, 600))))
        yield OwnFault(round(source.uniform(10.0, until + 60), 1), node, round(for_s, 1), source.choice(kinds))


def _fault(source: random.Random, at: float, num_nodes: int, is_long: bool, before: list[Event]) -> Event:
    for_s = round(source.uniform(*source.choice(((1, 10), (10, 40), (40, 150)))) * (12 if is_long else 1), 1)
    node = source.choice((LEADER, source.randrange(num_nodes), source.randrange(num_nodes)))
    side = tuple(sorted(source.sample(range(num_nodes), source.randint(1, num_nodes - 1))))
    faults: list[Event] = [
        Crash(at, node, for_s),
        Crash(at, node, for_s),
        Cut(at, side, for_s),
        Cut(at, (node,), for_s),
        Cut(at, side, for_s, one_way=True),
        Sleep(at, node, for_s),
        SlowBatch(at, node, for_s),
        BadDisk(at, node, for_s, is_full=source.random() < 0.5),
        LearnersDown(at, for_s),
    ]
    once: list[Event] = [Skew(at, node, for_s, source.choice((-1800, -20, 20, 1800))), Join(at + for_s, num_nodes - 1)]
    return source.choice(faults + [each for each in once if not any(type(other) is type(each) for other in before)])


def check(scenario: Scenario, log: list[str] | None = None) -> Result:
    """Run a scenario. `log` gets the lines of all nodes' logs."""
    calm = replace(scenario, events=(), conditions=replace(scenario.conditions, tail=0.0, loss=0.0))
    calm_pace = play(calm, _measure_pace) if scenario.events else 0.0
    collapsing = scores.Collapsing()
    scoring = collapsing if scenario.collapses or scenario.last_rollback else scores.score_of

    async def program(swarm: Swarm) -> Result:
        collapsing.swarm = swarm
        swarm.is_broken = lambda version: scoring(version) == scores.BROKEN
        result = await _Search(swarm, calm_pace, scoring).run()
        if log is not None:
            log.extend(
                f"{each.at:8.1f} node {each.node} {each.level}: {each.event} {each.values}"
                for each in swarm.recorder.lines
            )
        return result

    with scores.scripted_scores(scoring):
        return play(scenario, program)


async def _measure_pace(swarm: Swarm) -> float:
    num_versions = WARM_VERSIONS + PACE_VERSIONS
    await swarm.until(
        lambda: swarm.best().head.step >= num_versions, HEAL_S + num_versions * _version_s(swarm.scenario)
    )
    return _pace(swarm.chain())


def _pace(chain: list[Published]) -> float:
    """Return the groups a second that the newest versions have learned from; 0 if there are too few."""
    if len(chain) <= PACE_VERSIONS:
        return 0.0
    first, *later = chain[-PACE_VERSIONS - 1 :]
    return sum(len(each.groups) for each in later if _has_learned(each)) / (later[-1].at - first.at)


def _has_learned(version: Published) -> bool:
    return not version.manifest.metrics.get("skipped")


def _version_s(scenario: Scenario) -> float:
    return max(pace.step_s for pace in (scenario.pace, *scenario.paces.values())) + scenario.learning.longest_wait_s


def shrink(scenario: Scenario, invariant: str) -> Scenario:
    """Return a scenario with as few and as short faults as still break this invariant."""
    while True:
        simpler = (each for each in _simpler(scenario) if any(v.invariant == invariant for v in check(each).violations))
        if (found := next(simpler, None)) is None:
            return scenario
        scenario = found


def _simpler(scenario: Scenario) -> Iterator[Scenario]:
    events = scenario.events
    if scenario.last_night:
        yield replace(scenario, last_night=None)
    if scenario.last_rollback:
        yield replace(scenario, last_rollback=None)
    for place in reversed(range(len(events))):
        yield replace(scenario, events=(*events[:place], *events[place + 1 :]))
    if (calm := replace(scenario, conditions=Conditions(), links={})) != scenario:
        yield calm
    for place, event in enumerate(events):
        if (for_s := getattr(event, "for_s", 0.0)) >= 20:
            yield replace(
                scenario, events=(*events[:place], replace(event, for_s=round(for_s / 2)), *events[place + 1 :])
            )


class _Search:
    def __init__(self, swarm: Swarm, calm_pace: float, scoring: scores.Scoring) -> None:
        self._scoring = scoring
        self._calm_pace = calm_pace
        self._swarm = swarm
        self._scenario = swarm.scenario
        self._version_s = _version_s(swarm.scenario)
        self._found: dict[str, Violation] = {}
        self._healthy: dict[int, tuple[Life, float]] = {}  # since when each node says "health good"
        # Since when one learner is healthy, and no fault but those of other machines is under way.
        self._able_since = 0.0

    async def run(self) -> Result:
        with best_versions.watched(self._swarm, partial(self._broke, best_versions.ANCESTOR)):
            return await self._run()

    async def _run(self) -> Result:
        swarm = self._swarm
        last_at = max((event.at for event in self._scenario.events), default=0.0)
        await self._watch(lambda: swarm.now > last_at + 1 and swarm.is_calm, LIMIT_S)
        for number in range(self._scenario.num_nodes):
            swarm.start(number)  # those that ended for their clock, or did not start for their disk
        swarm.world.network.conditions = replace(self._scenario.conditions, tail=0.0, loss=0.0)
        healed_at = swarm.now
        healed_after_s = await self._heals()
        if not self._found and self._scenario.last_night:
            await self._check_return(self._scenario.last_night)
            healed_at = swarm.now
        if not self._found and self._scenario.last_rollback:
            await self._check_rollback(self._scenario.last_rollback)
            healed_at = swarm.now
        if not self._found and self._scenario.collapses:
            await self._check_recovery()
        if not self._found:
            await self._check_growth()
        if not self._found:
            await self._check_pace(healed_at)
        if not self._found:
            await self._check_scores()
        for detail in best_versions.false_restorations(swarm):
            self._broke(best_versions.ANCESTOR, detail)
        self._check_groups()
        self._check_restarts()
        self._check_lost_versions()
        self._check_logs()
        self._check_tables()
        if not self._found and not await self._watch(lambda: not self._complaints(), self._patience_s):
            self._broke("true status", f"{swarm.now - healed_at:.0f} s after healing: {self._complaints()}")
        return Result(
            tuple(self._found.values()), swarm.now, len(swarm.chain()), healed_after_s, swarm.recorder.digest(())
        )

    async def _heals(self) -> float:
        swarm = self._swarm
        began = swarm.now
        if not await self._watch(lambda: self._have_one_head(began), HEAL_S + HEAL_VERSIONS * self._version_s):
            heads = {
                n: (str(life.stores.versions.head), life.stores.leadership.leader[-4:])
                for n, life in swarm.lives.items()
            }
            moves = any(version.at > began for version in swarm.recorder.published.values())
            self._broke("one head" if moves else "progress", f"heads and leaders after healing: {heads}")
            return swarm.now - began
        united_at = swarm.now
        if not await self._all_get_a_turn(united_at):
            self._broke("every worker is trained on", f"not {self._left_out(united_at)}")
        if swarm.now - swarm.chain()[-1].at > HEAL_VERSIONS * self._version_s:
            self._broke("progress", f"no version since {swarm.chain()[-1].at:.0f} s")
        self._check_staleness_shown()
        return united_at - began

    async def _watch(self, is_done: Callable[[], object], within_s: float) -> bool:
        """Check the invariants of every moment until `is_done()`; return False if that does not come in time."""
        ends_at = self._swarm.now + within_s
        while not is_done():
            if self._swarm.now > ends_at:
                return False
            await asyncio.sleep(max(LOOK_S, self._scenario.pace.step_s))
            self._check_handover()
            self._answer_split()
            for detail in scores.misplaced(self._swarm, self._scoring):
                self._broke(scores.SCORED, detail)
            self._healthy = {number: each for number, each in self._healthy.items() if number in self._swarm.lives}
            for number, life in self._swarm.lives.items():
                self._check_peers(number, life)
                self._check_health(number, life)
                if life.fatal is not None:
                    await self._swarm.kill(number)
        return True

    def _answer_split(self) -> None:
        """An owner who is asked to choose between two branches keeps their own."""
        owner = self._swarm.lives.get(0)
        notice = owner and owner.context.log.notices.get(removal_pin.NOTICE)
        if notice and "split" in notice.message and owner.context.members.unpinned():
            owner.context.rosters.go_on_from(owner.stores.versions.head_id, owner.context.identity)

    def _broke(self, invariant: str, detail: str) -> None:
        self._found.setdefault(invariant, Violation(invariant, detail))

    # -- the invariants ---------------------------------------------------------------------------------------------

    def _have_one_head(self, since: float) -> bool:
        """Whether all follow one leader, and versions of one chain that were made after `since`."""
        swarm = self._swarm
        best = swarm.best()
        heads = [life.stores.versions.head_id for life in swarm.lives.values()]
        are_new = all(head in swarm.recorder.published and swarm.recorder.published[head].at > since for head in heads)
        leaders = {life.stores.leadership.leader for life in swarm.lives.values()}
        are_new &= all(life.context.swarm == swarm.swarm_id for life in swarm.lives.values())
        return (
            len(heads) == len(swarm.places)
            and are_new
            and len(leaders) == 1
            and all(best.tree.is_on_chain(best.head_id, head) for head in heads)
        )

    async def _check_return(self, night: Night) -> None:
        """A change of the leader may drop the versions that are under way, and no others."""
        swarm = self._swarm
        await swarm.suffer(night)
        self._healthy.clear()
        returned_at = swarm.now
        trained = [*swarm.recorder.ancestry(swarm.best().head_id)][lost_versions.SEVERAL - 1 :]
        is_united = await self._watch(
            lambda: self._have_one_head(returned_at), HEAL_S + HEAL_VERSIONS * self._version_s
        )
        for number, life in swarm.lives.items():
            if lacking := set(trained) - swarm.recorder.ancestry(life.stores.versions.head_id).keys():
                self._broke(RETURNING, f"node {number} lacks {len(lacking)} versions from before {returned_at:.0f} s")
        if not is_united and not self._found:
            self._broke("one head", f"not since the return at {returned_at:.0f} s")

    async def _check_rollback(self, rollback: Rollback) -> None:
        """At first nobody refutes what the friends remember, as when they meet only a relay that joined later."""
        swarm = self._swarm
        await swarm.roll_back(rollback)
        self._healthy.clear()
        returned_at = swarm.now
        with mock.patch.object(CurveExchange, "learners", return_value=[]):
            await self._watch(lambda: swarm.now > returned_at + UNANSWERED_S, LIMIT_S)
        if not await self._watch(lambda: self._have_one_head(returned_at), HEAL_S + HEAL_VERSIONS * self._version_s):
            self._broke("one head", f"not since the return at {returned_at:.0f} s")
        if any(self._scoring(each.manifest.version) == scores.EXPLOIT for each in swarm.chain()):
            self._broke("revoked versions stay revoked", f"they are on the chain at {swarm.now:.0f} s")

    async def _check_recovery(self) -> None:
        swarm = self._swarm
        last = max(self._scenario.collapses)

        def has_recovered() -> bool:
            latest = [each.manifest.version for each in swarm.chain()[-HEAL_VERSIONS:]]
            return all(version.step > last and self._scoring(version) != scores.BROKEN for version in latest)

        if not await self._watch(has_recovered, (last + TURN_VERSIONS) * self._version_s):
            self._broke(scores.UNDONE, f"{swarm.best().head} is still broken")
        for detail in scores.false_recoveries(swarm, self._scoring):
            self._broke(scores.UNDONE, detail)

    async def _check_scores(self) -> None:
        if not await self._watch(lambda: not scores.unsettled(self._swarm, self._scoring), self._patience_s):
            for invariant, detail in scores.unsettled(self._swarm, self._scoring).items():
                self._broke(invariant, detail)

    async def _all_get_a_turn(self, since: float) -> bool:
        """Where audits prove newcomers one after the other, each may need the time that all get elsewhere."""
        before = self._left_out(since)
        while not await self._watch(lambda: not self._left_out(since), TURN_VERSIONS * self._version_s):
            left_out = self._left_out(since)
            context = next(iter(self._swarm.lives.values())).context
            are_new = all(context.trust.num_checked(self._swarm.places[node].peer) is not None for node in left_out)
            if left_out == before or not are_new:
                return False
            before = left_out
        return True

    def _left_out(self, since: float) -> list[int]:
        """Return the nodes that have had no group trained on. With a surplus, the leader's engine may rest."""
        swarm = self._swarm
        leader = swarm.chain()[-1].manifest.learner
        has_surplus = next(iter(swarm.lives.values())).context.recipe.learner.max_surplus > 1
        may_rest = {place.number for place in swarm.places if place.peer == leader and has_surplus}
        return sorted(set(range(self._scenario.num_nodes)) - may_rest - swarm.trained_by(since).keys())

    async def _check_pace(self, healed_at: float) -> None:
        """A learner that has failed waits longer for the lead, as does one whose handover a fault has disturbed."""
        swarm = self._swarm

        def pace() -> float:
            return _pace([each for each in swarm.chain() if each.at > healed_at])

        def is_explained() -> bool:
            """Groups that take longer than a step waits can fall out of phase for good. The status names the remedy."""
            is_impatient = self._scenario.learning.longest_wait_s <= self._scenario.pace.generate_s
            return is_impatient and any(SHORT_NOTICE in life.context.log.notices for life in swarm.lives.values())

        num_setbacks = max(life.context.fitness.num_setbacks for life in swarm.lives.values())
        wait_s = heirs.STEADY_S * 2 ** min(num_setbacks + 2, heirs.MAX_DOUBLINGS)
        if not await self._watch(
            lambda: pace() >= MIN_PACE * self._calm_pace or is_explained(), wait_s + PACE_VERSIONS * self._version_s
        ):
            detail = f"{pace() / self._calm_pace:.0%} after {swarm.now - healed_at:.0f} s, under node {swarm.leader()}"
            self._broke("the pace comes back", detail)

    def _check_handover(self) -> None:
        swarm = self._swarm
        learners = [swarm.places[number] for number, life in swarm.lives.items() if life.context.can_learn]
        num_broken = sum(bool(place.own_faults) for place in learners)
        if not swarm.has_only_own_faults or num_broken == len(learners):
            self._able_since = swarm.now
        since = max([self._able_since, *(each.at for each in swarm.recorder.published.values() if _has_learned(each))])
        if swarm.now - since > HEAL_S + HEAL_VERSIONS * self._version_s + num_broken * HANDOVER_S:
            self._broke("one healthy learner makes versions", f"none from {since:.0f} s to {swarm.now:.0f} s")

    def _check_peers(self, number: int, life: Life) -> None:
        """A check of a gradient fails if either machine has a faulty card."""
        faulty = self._swarm.faulty_cards
        for place in self._swarm.places:
            charges = {
                "quarantines": life.context.trust.standing(place.peer).is_quarantined,
                "counts faults of": life.context.log.faults.of(place.peer) and not faulty & {number, place.number},
                "suspects the prompts of": life.context.trust.counters.is_cherry_picking(place.peer),
            }
            for charge in filter(charges.get, charges):
                self._broke(
                    "no honest peer is blamed", f"{self._swarm.now:.0f} s: node {number} {charge} node {place.number}"
                )
        for code in {
            "doubtful_versions",
            "stopped_learner",
            *(() if faulty else GRADIENT_NOTICES),
        } & life.context.log.notices.keys():
            self._broke("no honest peer is blamed", f"{self._swarm.now:.0f} s: node {number} says {code}")

    @property
    def _patience_s(self) -> float:
        return max(contribution.PATIENCE_S, 2 * contribution.PATIENCE_VERSIONS * self._version_s)

    def _check_health(self, number: int, life: Life) -> None:
        """A node that says "health good" for long, and makes groups, has some of them in a version."""
        now = self._swarm.now
        before, since = self._healthy.get(number, (None, now))
        if life.status().health or not life.stores.versions.head.step or before is not life:
            self._healthy[number] = life, now
            return
        if now - since < 2 * self._patience_s:
            return
        self._healthy[number] = life, now
        recorder = self._swarm.recorder
        has_made = any(
            each.node == number and since < each.at < since + self._patience_s / 2 for each in recorder.made.values()
        )
        trained = (
            group.worker for version in recorder.published.values() if version.at > since for group in version.groups
        )
        screened = (
            recorder.made[each.group].node
            for each in recorder.given_up
            if each.reason == SCREENED_OUT and each.at > since
        )
        if has_made and life.context.me not in trained and number not in screened:
            self._broke(
                "true status", f"node {number} was healthy from {since:.0f} s to {now:.0f} s, and not trained on"
            )

    def _check_staleness_shown(self) -> None:
        known = [version.manifest.version.step for version in self._swarm.chain() if version.at < self._swarm.now - 15]
        for number, life in self._swarm.lives.items():
            policy = life.status().policy
            if policy.version and policy.step + policy.behind < max(known, default=0):
                self._broke("true status", f"node {number} shows {policy}, while the swarm is at {max(known)}")

    def _complaints(self) -> dict[int, list[str]]:
        """Return the problems that nodes show and don't have."""
        lives = self._swarm.lives
        codes = {
            number: {item.code for item in lives[number].status().health} - self._true_codes(number) for number in lives
        }
        return {number: sorted(found) for number, found in codes.items() if found}

    def _true_codes(self, number: int) -> set[str]:
        swarm = self._swarm
        me = swarm.places[number].peer
        trained_at = max(
            (each.at for each in swarm.chain() if any(group.worker == me for group in each.groups)), default=0.0
        )
        made = swarm.recorder.made
        lost = swarm.recorder.lost
        lost_at = max((each.at for each in lost if made[each.group].node == each.node == number), default=0)
        facts = {"groups_lost": lost_at > trained_at, "groups_wait": swarm.now - trained_at > contribution.PATIENCE_S}
        recipe = swarm.lives[number].context.recipe
        facts["versions_dropped"] = recipe.is_successor and any(
            each.manifest.version.step > recipe.start.step and made[each.groups[0].id].swarm != recipe.swarm_id
            for each in swarm.recorder.published.values()
        )
        facts[branch_notices.DROPPED] = bool(lost_versions.losses_of(swarm, number))
        facts[branch_notices.LEFT_BEHIND] = lost_versions.was_left_behind(swarm, number)
        # A bar lasts until a shared step checks that member again.
        facts |= dict.fromkeys(GRADIENT_NOTICES, bool(swarm.chain()[-1].manifest.strikes))
        scorers = self._scenario.learning.scorers
        facts["successor_code"] = recipe.is_successor and bool(scorers) and number not in scorers
        facts["weights_gone"] = any(
            (each.node, each.reason) == (number, "weights_gone") for each in swarm.recorder.given_up
        )
        sizes = [len(each.groups) for each in swarm.chain()[-SHORT_STEPS:]]
        facts[SHORT_NOTICE] = 2 * max(sizes, default=0) <= self._scenario.learning.groups_per_step
        facts["versions_lost"] = swarm.places[number].has_lost_deltas
        facts["recovered"] = bool(swarm.lives[number].stores.versions.recoveries_so_far.last_step)
        facts["steps_skipped"] = swarm.lives[number].context.fitness.keeps_failing("train")
        step = swarm.lives[number].stores.versions.head.step
        facts["score_plateau"] = quality(step // 2) > 0.9  # of at most 0.95
        # The scripted model soon solves most prompts, and calls a tool in every turn.
        return {"little_signal", "episodes_at_limit", *filter(facts.get, facts)}

    def _check_groups(self) -> None:
        swarm = self._swarm
        recorder = swarm.recorder
        trained = Counter(group.id for version in swarm.chain() for group in version.groups)
        for group, times in trained.items():
            if times > 1:
                self._broke("no group is trained on twice", f"{group.hex()[:8]} is in {times} versions")
        for each in recorder.given_up:
            if each.reason not in {*INNOCENT, REMOVED, SCREENED_OUT, UNDONE}:
                self._broke(
                    "no honest peer is blamed", f"{each.at:.0f} s: node {each.node} gave up a group as {each.reason}"
                )
        for each in false_reasons(recorder, self._scenario):
            detail = f"{each.at:.0f} s: node {each.node} gave up {each.group.hex()[:8]} as {each.reason}"
            self._broke("no group is given up for a false reason", detail)
        waiting = {
            row.id
            for life in swarm.lives.values()
            for row in life.stores.groups.to_train() + life.stores.groups.to_score()
        }
        given_up = {each.group for each in recorder.given_up if recorder.made[each.group].node == each.node}
        # A node may have deleted a trained group by the time at which it learns that the owner has revoked its version.
        since, until = swarm.exploited
        revoked = (each for each in recorder.published.values() if since <= each.at <= until)
        given_up |= {group.id for version in revoked for group in version.groups}
        for group, made in recorder.made.items():
            if group in trained or group in waiting or made.swarm != swarm.swarm_id:
                continue
            if group not in given_up:
                self._broke(
                    "no group is lost", f"{group.hex()[:8]}, made by node {made.node} at {made.at:.0f} s, vanished"
                )

    def _check_restarts(self) -> None:
        for place in self._swarm.places:
            for lost in place.lost_heads:
                self._broke("no version is lost", f"node {place.number} lost its head: {lost}")

    def _check_lost_versions(self) -> None:
        for detail in lost_versions.unreported(self._swarm):
            self._broke("adopted versions stay, or their loss is reported", detail)
        for detail in lost_versions.replaced_by_removed(self._swarm):
            self._broke("a removed node replaces nothing", detail)

    def _check_logs(self) -> None:
        """Nothing fails but for a bad disk, a bad judge, a machine's own fault or a wrong clock."""
        events = self._scenario.events
        disks = [(event.at, event.at + event.for_s + 1) for event in events if isinstance(event, BadDisk)]
        outages = [
            (each.at, each.at + each.for_s + 1) for each in events if isinstance(each, BadJudge) and each.fails_one_in
        ]
        has_skew = any(isinstance(event, Skew) for event in events)
        skippers = {each.node for each in self._swarm.recorder.published.values() if not _has_learned(each)}
        for line in self._swarm.recorder.lines:
            text = f"{line.event} {line.values}"
            is_disk = any(begin <= line.at <= end for begin, end in disks) and "disk" in text
            is_judge = "the reward code fails" in text and any(begin <= line.at <= end for begin, end in outages)
            is_clock = has_skew and "this clock is" in text
            is_own = OWN_FAULT in text or (line.node in skippers and "no finite gradient" in text)
            if line.level == "error" and not (is_disk or is_judge or is_clock or is_own):
                self._broke("no loop fails", f"{line.at:.0f} s: node {line.node}: {text[:300]}")
            if line.event.startswith("nobody can get") and not any(
                isinstance(each, Cut) and each.one_way for each in events
            ):
                self._broke("no honest peer is blamed", f"{line.at:.0f} s: node {line.node} barred its leader")

    async def _check_growth(self) -> None:
        """In a calm swarm nothing grows for long, except the tables of HISTORY and those that enforce their own bound."""
        swarm = self._swarm
        first = before = self._sizes()
        growing = set(first)
        for _ in range(GROWTH_ROUNDS):
            step = swarm.best().head.step + GROWTH_VERSIONS
            if not await self._watch(lambda step=step: swarm.best().head.step >= step, self._patience_s):
                return self._broke("progress", f"the healed swarm does not reach version {step}")
            after = self._sizes()
            growing = {name for name in growing if after[name] > before[name]}
            if not growing:
                return
            before = after
        grown = (f"{name} grew from {first[name]} to {before[name]}" for name in sorted(growing))
        self._broke("bounded tables", ", ".join(grown))

    def _sizes(self) -> Counter[str]:
        """Add up each table over all nodes."""
        sizes = Counter({"the number of tasks": len(asyncio.all_tasks())})
        for life in self._swarm.lives.values():
            for name, table in tables_of(life):
                if name not in HISTORY and getattr(table, "maxlen", None) is None:
                    sizes[name] += len(table)
        return sizes

    def _check_tables(self) -> None:
        max_age = self._scenario.learning.max_age
        published = self._swarm.recorder.published.values()
        # Groups of branches that lost wait again, beyond any quota.
        num_returned = sum(len(version.groups) for version in published) - self._swarm.trained_by().total()
        for number, life in self._swarm.lives.items():
            for name, table in tables_of(life):
                if (size := len(table)) > (
                    getattr(table, "maxlen", None) or HISTORY.get(name, MAX_ROWS) + num_returned
                ):
                    self._broke("bounded tables", f"{name} of node {number} has {size} rows")
            horizon = life.stores.versions.head.step - 2 * max_age - HEAL_VERSIONS
            if any(
                row.version.step < horizon and (life.stores.groups.staleness(row) or 0) > max_age + HEAL_VERSIONS
                for row in life.stores.groups.to_train()
            ):
                self._broke("bounded tables", f"node {number} keeps groups that are too old")
        if (num_tasks := len(asyncio.all_tasks())) > MAX_TASKS * self._scenario.num_nodes:
            self._broke("bounded tables", f"{num_tasks} tasks run")


def table_sizes(life: Life) -> Counter[str]:
    """Return the length of each container that the node's own objects hold."""
    sizes = Counter[str]()
    for name, table in tables_of(life):
        sizes |= {name: len(table)}
    return sizes


def tables_of(life: Life) -> Iterator[tuple[str, Sized]]:
    seen = set[int]()
    objects: list[object] = [life.stores, life.loops]
    while objects:
        owner = objects.pop()
        for name, value in getattr(owner, "__dict__", {}).items():
            if id(value) in seen:
                continue
            seen.add(id(value))
            if isinstance(value, dict | list | set | deque):
                yield f"{type(owner).__name__}.{name}", value
            elif type(value).__module__.startswith("p2prl."):
                objects.append(value)
