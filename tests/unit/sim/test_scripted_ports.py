"""The scripted children keep the real ones' promises."""

import asyncio
from pathlib import Path

import pytest

from p2prl.models.state import state_hash
from p2prl.recipe import find
from p2prl.records import Version
from p2prl.rollout import messages as drawing
from p2prl.runtime.children import ChildDied
from p2prl.step_records import DeltaBase, StepInput, StepReport
from p2prl.trainer import protocol as learning
from p2prl.versions.deltas import delta
from p2prl.versions.publish import write_contents
from p2prl.versions.weight_files import path_of
from tests.factories import group, signed
from tests.sim.event_loop import VirtualLoop
from tests.sim.scenarios import Pace
from tests.sim.scripted_ports import (
    WEIGHTS_BYTES,
    EngineScript,
    Gpu,
    LearnerScript,
    ScriptedChild,
    ScriptedEnvironment,
)
from tests.snapshots import train_request

BASE = Version(0, 0, bytes(32))


@pytest.fixture
def virtual_time():
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        yield runner


def learner(folder: Path) -> LearnerScript:
    recipe = find("addition")[0].model_dump_json(by_alias=True)
    return LearnerScript(learning.Setup(recipe, "", str(folder / "checkpoints"), 1), Pace(), BASE, Gpu())


def trained(script: LearnerScript, given: StepInput) -> StepReport:
    reply = script.answer(train_request(1, given, script._checkpoints.parent))
    assert isinstance(reply, learning.Trained)
    return reply.report


def step(*counters: int, parent: Version = BASE, term: int = 1) -> StepInput:
    groups = tuple(group(counter=counter) for counter in counters)
    ids = tuple(signed(record)[0] for record in groups)
    return StepInput(groups, ids, tuple((0,) for _ in groups), parent, term, 0.0)


def test_a_version_follows_from_parent_term_and_groups_and_its_file_is_whole(tmp_path: Path) -> None:
    one, again = (trained(learner(tmp_path / name), step(1, 2)) for name in ("a", "b"))
    assert one.version == again.version
    path = Path(one.path)
    assert state_hash(path) == one.version.hash
    assert path.read_bytes() == Path(again.path).read_bytes()
    assert (one.version.term, one.version.step) == (1, 1)
    others = (step(1), step(1, 2, term=2))
    assert all(trained(learner(tmp_path / "c"), s).version.hash != one.version.hash for s in others)


def test_a_version_is_a_small_delta_from_what_the_learner_follows(tmp_path: Path) -> None:
    first = trained(learner(tmp_path / "a"), step(1))
    script = learner(tmp_path / "b")
    script.answer(learning.Follow(1, first.path, first.version))
    report = trained(script, step(2, parent=first.version))
    bases = (DeltaBase(first.version, first.path),)
    (way,) = write_contents(Path(report.path), report.version.hash, tmp_path / "b" / "blobs", bases, False).contents
    assert (way.kind, way.base) == ("delta", first.version)
    assert way.content_bytes < 0.05 * WEIGHTS_BYTES
    delta_path = path_of(tmp_path / "b" / "blobs", way.content_hash)
    delta.apply(Path(first.path), [delta_path], tmp_path / "made", expected=report.version.hash)
    assert (tmp_path / "made").read_bytes() == Path(report.path).read_bytes()


def test_an_engine_answers_under_the_version_it_loaded(virtual_time) -> None:
    async def program() -> None:
        pace = Pace()
        child = ScriptedChild("engine", lambda setup: EngineScript(setup, pace, Gpu()))
        with pytest.raises(ChildDied):
            await child.request(lambda number: drawing.Load(number, "", BASE), timeout_s=1)
        await child.start(None)
        loaded = await child.request(lambda number: drawing.Load(number, "", BASE), timeout_s=1)
        assert loaded.version == BASE
        environment = ScriptedEnvironment(pace)
        await environment.start()
        (prompt,) = await environment.prompts([7])
        sampling = group().sampling
        drawn = await child.request(
            lambda number: drawing.Generate(number, BASE, (prompt.token_ids,), 8, sampling, 1), timeout_s=9
        )
        assert drawn.versions == (BASE,)
        assert len(drawn.completions[0]) == 8
        assert drawn.num_tokens == sum(len(answer.token_ids) for answer in drawn.completions[0])

    virtual_time.run(program())


def test_a_frozen_child_answers_after_the_thaw_and_dies_at_the_deadline(virtual_time, tmp_path: Path) -> None:
    async def program() -> None:
        loop = asyncio.get_running_loop()
        child = ScriptedChild("learner", lambda setup: learner(tmp_path))
        await child.start(None)
        child.freeze()
        loop.call_later(5.0, child.thaw)
        before = loop.time()
        await child.request(learning.Checkpoint, timeout_s=60)
        assert 5.0 <= loop.time() - before < 6.0
        child.freeze()
        with pytest.raises(ChildDied, match="within 60 s"):
            await child.request(learning.Checkpoint, timeout_s=60)
        assert not child.alive

    virtual_time.run(program())
