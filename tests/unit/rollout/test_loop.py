"""How many batches are in work: two of short ones, one of long ones; a new head is loaded at once, also beside them."""

import asyncio
from collections.abc import Sequence
from pathlib import Path
from typing import cast

import msgspec
import pytest

from benchmarks.recipes import plain_recipe
from p2prl.allocation.quota import Quota
from p2prl.core.gpu_lock import GpuLock
from p2prl.core.ports import ChildPort
from p2prl.environments.spec import open_environment, spec_of
from p2prl.evaluation.loops.evaluator import Evaluator
from p2prl.evaluation.loops.recovery import CollapseRecovery
from p2prl.groups.exchange import GroupExchange
from p2prl.groups.prompt_assignment import numbers_of, prompt_index
from p2prl.leadership import election
from p2prl.node.stores import Stores
from p2prl.recipe.sections import MixMember
from p2prl.records import Group, GroupHeader, Version
from p2prl.rollout import messages
from p2prl.rollout.group_sampler import GROUPS_PER_BATCH
from p2prl.rollout.held_out import EVAL_COMPLETIONS
from p2prl.rollout.loop import RolloutLoop
from p2prl.runtime import codec
from p2prl.runtime.children import ChildDied
from p2prl.runtime.clock import LoopClock
from p2prl.telemetry.node_log import Write, write_line
from tests.sim.scenarios import Pace
from tests.sim.scripted_engine import ScriptedEngine, stamped
from tests.sim.scripted_ports import ScriptedEnvironment
from tests.stores import database_of, make_stores

PATIENCE_S = 60.0


class HeldEngine:
    """An engine port that answers each batch when the test lets it; `batch_s` is what it says that one took."""

    alive = True

    def __init__(self, batch_s: float) -> None:
        self._engine, self._batch_s = ScriptedEngine(), batch_s
        self.queue: list[asyncio.Future[None]] = []
        self.requests: list[messages.Generate] = []
        self.refuse = False  # the next one, as if another version came while it waited
        self.lose_first = False  # the next one's first prompt was not begun
        self.loads: list[int] = []  # batches in work at each change of version
        self.changed = asyncio.Condition()
        self.adopted = asyncio.Event()

    async def start(self, setup: object, *, timeout_s: float = 0.0) -> messages.Ready:
        return messages.Ready("scripted")

    async def request(self, make, *, timeout_s: float):
        request = make(0)
        if isinstance(request, messages.Load):
            self._engine.load(Path(request.path), request.version)
            await self._say(lambda: self.loads.append(len(self.queue)))
            return messages.Loaded(0, request.version)
        loaded = self._engine.version
        assert loaded is not None
        if self.refuse or loaded != request.version:
            self.refuse = False
            return messages.Outdated(0, loaded)
        drawn = self._engine.generate(request.prompts, request.num_answers, request.sampling, request.seed).completions
        held = asyncio.get_running_loop().create_future()
        self.requests.append(request)
        await self._say(lambda: self.queue.append(held))
        await held
        if self.lose_first:
            self.lose_first, drawn[0] = False, []
        completions, versions = stamped(drawn, loaded, self._engine.version or loaded)
        return messages.Generated(0, tuple(map(tuple, completions)), versions, 1, self._batch_s)

    async def stop(self, patience_s: float | None = None) -> None:
        return None

    def load(self, version: Version) -> None:
        """As a request would, but unseen."""
        self._engine.load(Path(), version)

    async def _say(self, change) -> None:
        async with self.changed:
            change()
            self.changed.notify_all()

    async def until(self, condition) -> None:
        async with asyncio.timeout(PATIENCE_S), self.changed:
            await self.changed.wait_for(condition)

    async def answer(self) -> None:
        """The oldest batch is done."""
        await self._say(lambda: self.queue.pop(0).set_result(None))


class Swarm:
    """Takes the announcements."""

    def announce(self, headers: Sequence[GroupHeader]) -> None:
        return None


async def make_loop(
    tmp_path: Path,
    engine: HeldEngine,
    max_in_flight: int,
    write: Write = write_line,
    draws: str = "free",
    sets: tuple[str, ...] = (),
    groups_per_step: int = 32,
) -> tuple[RolloutLoop, Stores]:
    recipe, _ = plain_recipe("addition")
    learner = recipe.learner.model_copy(update={"max_in_flight": max_in_flight, "groups_per_step": groups_per_step})
    sampling = recipe.sampling.model_copy(update={"draws": draws})
    rule = recipe.eval.model_copy(update={"sets": tuple(MixMember(name=name) for name in sets)})
    recipe = recipe.model_copy(update={"learner": learner, "sampling": sampling, "eval": rule})
    clock = LoopClock()
    stores = make_stores(tmp_path, database_of(tmp_path), recipe=recipe, clock=clock, write=write)
    engine.adopted = stores.versions.adopted
    opened = open_environment(spec_of(recipe.environment, (), recipe.eval.sets))
    environment, swarm = ScriptedEnvironment(Pace(judge_s=0.0), opened), cast("GroupExchange", Swarm())
    ports = cast("ChildPort", engine), environment
    evaluator = Evaluator(stores.context, stores.peers, stores.versions, stores.leadership, stores.evaluation)
    recovery = CollapseRecovery(stores.context, stores.peers, stores.versions, None, stores.evaluation)
    return RolloutLoop(
        stores.context,
        stores.versions,
        stores.leadership,
        stores.groups,
        swarm,
        evaluator,
        recovery,
        *ports,
        1,
        GpuLock(),
    ), stores


async def _end(running: asyncio.Task, stores: Stores) -> None:
    running.cancel()
    await asyncio.wait([running])


async def _until(condition) -> None:
    """Poll, since the loop's state has no event."""
    async with asyncio.timeout(PATIENCE_S):
        while not condition():  # noqa: ASYNC110  there is no event to await
            await asyncio.sleep(0.01)


async def _first_batch(engine: HeldEngine) -> None:
    """Answer the first batch, which has one group since the time for a group is not known yet."""
    await engine.until(lambda: len(engine.queue) == 1)
    await asyncio.sleep(0.05)
    assert len(engine.queue) == 1
    await engine.answer()


async def test_short_batches_overlap_and_never_more_groups_wait_than_may(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=4 * GROUPS_PER_BATCH)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 2)
    await engine.answer()
    await engine.until(lambda: len(engine.queue) == 2)  # the third and the fourth
    await engine.answer()
    await engine.answer()
    await _until(lambda: loop.waiting == "waiting_for_learner")
    assert len(stores.groups.own_waiting()) == 4 * GROUPS_PER_BATCH
    assert engine.queue == []
    await _end(running, stores)


async def test_a_node_rests_while_the_learner_has_enough(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    # A step's share is always allowed.
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64, groups_per_step=1)
    stores.leadership.allow(Quota(proven=1.0, new=0.01))
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await _until(lambda: loop.waiting == "resting_until_more_groups_are_needed")
    assert len(stores.groups.own_waiting()) == 1 and engine.queue == []
    stores.leadership.allow(Quota(proven=2.0, new=0.01))
    await engine.until(lambda: len(engine.queue) == 1)
    await _end(running, stores)


async def test_long_batches_go_one_at_a_time(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=20.0)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 1)
    await _end(running, stores)


def _groups(stores: Stores) -> list[Group]:
    return list(stores.groups.load(row.id for row in stores.groups.own_waiting()).values())


async def test_a_new_head_is_loaded_beside_the_batches_in_work(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 2)
    loop._engine.version = Version(0, 9, bytes(32))  # so the head is another one
    engine.adopted.set()
    await engine.until(lambda: len(engine.loads) == 2)
    assert engine.loads == [0, 2]
    await _until(lambda: loop._engine.version == stores.versions.head)
    await _end(running, stores)


async def test_answers_over_a_change_of_version_make_groups_that_name_both(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=GROUPS_PER_BATCH)
    running = asyncio.create_task(loop.run())
    await engine.until(lambda: len(engine.queue) == 1)
    later = Version(0, 1, bytes(32))
    engine.load(later)
    await engine.answer()
    await _until(lambda: len(stores.groups.own_waiting()) == GROUPS_PER_BATCH)
    groups = _groups(stores)
    assert {group.versions for group in groups} == {(stores.versions.base, later)}
    for group in groups:
        assert group.prompt_index == prompt_index(stores.context.me, stores.versions.base, group.counter)
        for trajectory in group.trajectories:
            assert trajectory.completion.segments[0].version == 0
    await _end(running, stores)


async def test_what_the_engine_did_not_begin_is_drawn_again_under_its_counter(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=GROUPS_PER_BATCH)
    engine.refuse = engine.lose_first = True
    running = asyncio.create_task(loop.run())
    await engine.until(lambda: len(engine.queue) == 1)
    await engine.answer()
    await engine.until(lambda: len(engine.queue) == 1)
    assert [len(request.prompts) for request in engine.requests] == [GROUPS_PER_BATCH, 1]
    assert engine.requests[1].prompts == engine.requests[0].prompts[:1]
    await engine.answer()
    await _until(lambda: len(stores.groups.own_waiting()) == GROUPS_PER_BATCH)
    counters = [group.counter for group in _groups(stores)]
    assert len(set(counters)) == max(counters) - min(counters) + 1 == GROUPS_PER_BATCH
    await _end(running, stores)


async def test_where_the_recipe_dictates_draws_each_group_is_drawn_by_its_own_numbers(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=GROUPS_PER_BATCH, draws="dictated")
    running = asyncio.create_task(loop.run())
    await engine.until(lambda: len(engine.queue) == 1)
    await engine.answer()
    await _until(lambda: len(stores.groups.own_waiting()) == GROUPS_PER_BATCH)
    expected = {numbers_of(stores.context.swarm, group, 0) for group in _groups(stores)}
    assert set(engine.requests[0].numbers) == expected and len(expected) == GROUPS_PER_BATCH
    await _end(running, stores)


async def test_a_leader_evaluates_on_held_out_prompts_after_its_first_groups(tmp_path: Path) -> None:
    """One of its sets is gone: only this one has no score, and the status says why."""
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(
        tmp_path, engine, max_in_flight=GROUPS_PER_BATCH, sets=("gone", "addition"), groups_per_step=GROUPS_PER_BATCH
    )
    leadership = stores.leadership
    leadership._election = msgspec.structs.replace(leadership._election, role=election.Role.LEADER)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 1)
    request = engine.requests[-1]
    assert (len(request.prompts), request.num_answers) == (stores.context.recipe.eval.prompts, EVAL_COMPLETIONS)
    await engine.answer()
    await engine.until(lambda: len(engine.queue) == 1)
    await engine.answer()  # to the second set
    await _until(lambda: stores.evaluation.results.newest is not None)
    evaluation = stores.evaluation.results.newest
    assert evaluation is not None
    assert evaluation.step == 0 and 0.3 < evaluation.score.reward < 0.7 and evaluation.score.error > 0
    assert evaluation.score.sets[0] is None and evaluation.score.sets[1] is not None
    assert "evaluation set 'gone'" in stores.context.log.notices["eval_set_1"].message
    assert "eval_set_2" not in stores.context.log.notices
    await _until(lambda: len(stores.groups.own_waiting()) == GROUPS_PER_BATCH)
    await _end(running, stores)


async def test_draining_waits_for_the_batches_in_work(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 2)
    stores.context.pause.drain()
    await engine.answer()
    await asyncio.sleep(0.05)
    assert loop.waiting != "draining"
    assert len(engine.queue) == 1  # none was begun
    await engine.answer()
    await _until(lambda: loop.waiting == "draining")
    assert len(stores.groups.own_waiting()) == 3 * GROUPS_PER_BATCH
    await _end(running, stores)


async def test_a_failed_batch_ends_the_loop_and_the_others(tmp_path: Path) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 2)
    first, second = engine.queue
    first.set_exception(ChildDied("out of memory"))
    with pytest.raises(ChildDied, match="out of memory"):
        await asyncio.wait_for(running, PATIENCE_S)
    assert second.cancelled()
    await _end(running, stores)


async def test_a_failed_fast_path_ends_the_loop_without_an_error(tmp_path: Path) -> None:
    class Compiled(HeldEngine):
        async def start(self, setup, *, timeout_s=0.0):
            return messages.Ready("scripted", compiles=True)

    engine = Compiled(batch_s=0.005)
    loop, _ = await make_loop(tmp_path, engine, max_in_flight=64)
    running = asyncio.create_task(loop.run())
    await engine.until(lambda: engine.queue)
    engine.queue[0].set_exception(ChildDied("a CUDA graph can't be captured"))
    await asyncio.wait_for(running, PATIENCE_S)


async def test_a_restart_after_a_shortage_loses_no_batch(tmp_path: Path, monkeypatch) -> None:
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=64)
    monkeypatch.setattr("p2prl.rollout.engine_client.EngineClient.should_restart", True)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await asyncio.wait_for(running, PATIENCE_S)
    assert len(stores.groups.own_waiting()) == len(engine.requests[0].prompts)


async def test_a_group_that_nobody_may_take_for_its_size_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    limit_of = codec.limit_of
    monkeypatch.setattr(codec, "limit_of", lambda kind: 100 if kind is Group else limit_of(kind))
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=GROUPS_PER_BATCH)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 1)  # others, for those
    assert len(stores.groups.own_waiting()) == 0 and stores.groups.outbox.counts.groups == 0
    assert "run a recipe with smaller groups" in caplog.text
    await _end(running, stores)


@pytest.mark.parametrize("fault", ["bad_turns", "bad_finish"])
async def test_a_group_that_comes_out_otherwise_when_judged_is_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, fault: str
) -> None:
    score_items = ScriptedEnvironment.score_items

    async def unsure(self, items):
        first, *others = await score_items(self, items)
        return (msgspec.structs.replace(first, **{fault: 0}, details=("completion 0: other",)), *others)

    monkeypatch.setattr(ScriptedEnvironment, "score_items", unsure)
    engine = HeldEngine(batch_s=0.005)
    loop, stores = await make_loop(tmp_path, engine, max_in_flight=GROUPS_PER_BATCH)
    running = asyncio.create_task(loop.run())
    await _first_batch(engine)
    await engine.until(lambda: len(engine.queue) == 1)  # one more, for what was left out
    assert len(stores.groups.own_waiting()) == GROUPS_PER_BATCH - 1
    assert caplog.text.count("a group was left out") == 1 and "completion 0: other" in caplog.text
    await _end(running, stores)
