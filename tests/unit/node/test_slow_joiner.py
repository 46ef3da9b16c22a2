"""A node whose line is slower than keyframes come arrives at the head in the end. Real files under virtual time."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from p2prl.config import NodeConfig, StorageSection
from p2prl.models.state import state_hash
from p2prl.runtime.clock import LoopClock
from p2prl.versions.chain import retention
from tests.unit import version_nodes
from tests.unit.version_nodes import Node, Swarm
from tests.unit.versions.transfer.transfers import virtual

STATE_BYTES = 9 * 2**20  # three pieces
NUM_CHANGED = 600_000  # words of a step: a delta is 4 % of the state
STEP_S, KEYFRAME_EVERY = 100.0, 2
BEGAN = 4 * KEYFRAME_EVERY + 1  # versions before the node joins: the newest is a keyframe
KEYFRAME_S = STEP_S * KEYFRAME_EVERY
RATE = STATE_BYTES / (3 * KEYFRAME_S)  # a keyframe takes three times their interval
MAX_STEPS = 24


@pytest.fixture(autouse=True)
def large_states(monkeypatch: pytest.MonkeyPatch) -> None:
    known = {0: np.random.default_rng(0).integers(0, 2**16, STATE_BYTES // 2, dtype="<u2")}

    def words(step: int) -> bytes:
        if step not in known:
            source = np.random.default_rng(step)
            values = known.pop(step - 1)
            values[source.integers(0, len(values), NUM_CHANGED)] ^= 1
            known[step] = values
        return known[step].tobytes()

    monkeypatch.setattr(version_nodes, "words", words)


def held_bytes(node: Node) -> int:
    held = node.versions.files.held
    return sum((*held.states.values(), *held.contents.values()))


async def grow(swarm: Swarm) -> None:
    """One version; what the learner does not need any more goes."""
    step = len(swarm.manifests) + 1
    swarm.grow(1, keyframes=[step] if step % KEYFRAME_EVERY == 1 else [])
    swarm.learner.follower._collected_head = b""
    await swarm.learner.follower._collect_garbage()


async def until_it_follows(swarm: Swarm, joiner: Node, each: Callable[[], None] = lambda: None) -> int:
    """Versions come, and it hears of each; how many came until it had one within a step of the newest."""
    running = asyncio.create_task(joiner.follower.run())
    try:
        while len(swarm.manifests) < MAX_STEPS:
            await grow(swarm)
            each()
            swarm.teach(joiner)
            joiner.versions.heard_of(swarm.manifests[-1][0], swarm.learner.context.me)
            await asyncio.sleep(STEP_S)
            if joiner.versions.head.step >= len(swarm.manifests) - 1:
                break
        return len(swarm.manifests)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


def slow_swarm(folder: Path, config: NodeConfig | None = None) -> Swarm:
    """An hour old: nothing of its beginning is left."""
    swarm = Swarm(folder / "swarm", LoopClock(), max_age=2)
    swarm.learner = swarm.node(0, config)
    return swarm


async def begin(swarm: Swarm) -> Node:
    joiner = swarm.node(1)
    await swarm.connect(joiner)
    for _ in range(BEGAN):
        await grow(swarm)
    joiner.context.transport.set_rates(None, RATE)
    return joiner


@pytest.mark.slow
def test_it_arrives_at_the_head_while_anchors_come_three_times_as_fast(memory_path: Path) -> None:
    """The learner has room for three states: the one that is taken stays, and so does the owner's budget."""

    async def program():
        budget = int(3.3 * STATE_BYTES)
        swarm = slow_swarm(memory_path, NodeConfig(storage=StorageSection(cache=budget)))
        joiner = await begin(swarm)
        began, most_bytes = len(swarm.manifests), 0

        def look() -> None:
            nonlocal most_bytes
            most_bytes = max(most_bytes, held_bytes(swarm.learner))

        num_steps = await until_it_follows(swarm, joiner, look)
        newest = joiner.versions.head.step
        assert newest >= num_steps - 1
        assert state_hash(joiner.versions.state_path(joiner.versions.head)) == swarm.version(newest).hash
        assert num_steps - began <= 14, "what it has to fetch is 1 + .36 + .13 + ... states"
        assert most_bytes <= budget
        got = joiner.context.transport.traffic().received["weights"]
        deltas = sum(swarm.content(step).content_bytes for step in range(began, newest + 1))
        assert got < 1.05 * (STATE_BYTES + deltas), "one anchor, and the deltas since: nothing twice"
        await asyncio.sleep(200.0)
        await grow(swarm)
        keyframes = [step for step in swarm.learner.steps() if step % KEYFRAME_EVERY == 1]
        assert len(keyframes) <= retention.KEEP_KEYFRAMES, "nobody takes the old one any more"
        swarm.close()

    virtual(program)


@pytest.mark.slow
def test_a_joiner_that_is_cut_off_goes_on_with_what_it_has_half_of(memory_path: Path) -> None:
    """The partial download is used after a newer keyframe was published, and after a restart."""

    async def program():
        swarm = slow_swarm(memory_path)
        joiner = await begin(swarm)
        swarm.teach(joiner)
        half = swarm.content(BEGAN, "anchor")
        obtaining = asyncio.create_task(
            joiner.fetcher.obtain(swarm.version(BEGAN), lambda: (swarm.learner.context.me,)), name="obtain"
        )
        await asyncio.sleep(0.95 * STATE_BYTES / RATE)  # two of its pieces are here
        obtaining.cancel()
        await asyncio.gather(obtaining, return_exceptions=True)
        for _ in range(KEYFRAME_EVERY):
            await grow(swarm)
        await joiner.fetcher.collect()
        newest = BEGAN + KEYFRAME_EVERY
        lost = frozenset(swarm.content(step).content_hash for step in range(1, BEGAN))
        swarm.network.crash(joiner.context.me)
        for node in (joiner, swarm.node(1)):
            swarm.teach(node)
            path = node.fetcher.plan(swarm.version(newest), lost)
            assert path is not None
            assert [way.content for way in path.sources] == [
                half,
                *(swarm.content(step) for step in range(BEGAN + 1, newest + 1)),
            ]
        swarm.close()

    virtual(program)
