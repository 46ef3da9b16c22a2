"""Versions live in memory, and the disk alone can always rebuild the head."""

import asyncio
import shutil
import threading

import pytest

from p2prl.core.supervisor import end_tasks
from p2prl.errors import BadRecord
from p2prl.models.state import state_hash
from p2prl.node.storage.stored_versions import versions_of
from p2prl.planning.resources import COPY_EVERY_S, MAX_DELTAS
from p2prl.records import Content
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.versions.chain.download_plan import WeightSource
from p2prl.versions.chain.recovery import KEYFRAME_WAIT_S, Recovery, is_copy_urgent, next_copy
from p2prl.versions.deltas import delta
from p2prl.versions.sync import copies
from p2prl.versions.sync.weights import WeightsFetcher
from tests import factories
from tests.unit import version_nodes
from tests.unit.version_nodes import NUM_WORDS, holds

STATE_BYTES = 2 * NUM_WORDS


@pytest.fixture
def start(swarm):
    """Return a function that starts node 1 anew, as after `kill -9`."""
    memories = []

    async def start(num_states=8):
        if memories:
            swarm.network.crash(factories.identity(1).peer_id)
        memories.append(MemoryFiles(num_states * (STATE_BYTES + 2**13)))
        node = swarm.node(1, memory=memories[-1])
        await swarm.connect(node)
        return node

    yield start
    for memory in memories:
        memory.close()


async def follow(swarm, node, step):
    """Adopt a version as the follower does."""
    swarm.teach(node, step)
    await node.fetcher.obtain(swarm.version(step), lambda: (swarm.learner.context.me,), replaces_head=True)
    await node.fetcher.make_durable(swarm.version(step))
    node.versions.adopt(swarm.manifests[step - 1][0])
    await node.follower._collect_garbage()


async def follow_each(swarm, node, until):
    for step in range(node.versions.head.step + 1, until + 1):
        await follow(swarm, node, step)


async def test_a_worker_holds_one_copy_in_memory_and_writes_only_deltas(swarm, start):
    swarm.grow(20, keyframes=[5, 10, 15])
    node = await start()
    await follow(swarm, node, 1)
    path = node.versions.state_path(node.versions.head)
    await follow_each(swarm, node, 20)
    assert holds(swarm, node, 20) and node.versions.state_path(node.versions.head) == path
    assert node.versions.files.held.memory.keys() == {swarm.version(20).hash}
    assert node.steps() == [] and not list(node.context.home.states.rglob("*"))


async def test_a_step_that_changes_nothing_costs_no_copy(swarm, start, monkeypatch, tmp_path):
    words = version_nodes.words
    monkeypatch.setattr(version_nodes, "words", lambda step: words({3: 2, 6: 5}.get(step, step)))
    swarm.grow(6)
    node = await start()
    await follow_each(swarm, node, 6)
    assert node.steps() == []
    node = await start()
    await swarm.learner.context.transport.stop()
    await node.follower._rebuild_head()
    assert node.versions.head == swarm.version(6) and holds(swarm, node, 6)
    stored = versions_of(node.context.home, swarm.recipe, "")
    assert state_hash(stored.weights_file(stored.head, tmp_path, lambda: swarm.folder / "base")) == stored.head.hash


async def test_a_version_that_is_being_read_is_not_patched(swarm, start):
    swarm.grow(2)
    node = await start()
    await follow(swarm, node, 1)
    is_waiting, applying = asyncio.Event(), node.versions.applying
    node.versions.applying = lambda: is_waiting.set() or applying()
    with node.versions.reading(swarm.version(1)):
        following = asyncio.create_task(follow(swarm, node, 2))
        await is_waiting.wait()
        assert holds(swarm, node, 1)
    await following
    assert holds(swarm, node, 2) and len(node.versions.files.held.memory) == 1


async def test_after_a_crash_the_head_is_rebuilt_from_the_disk_alone(swarm, start):
    learner = swarm.recipe.learner.model_copy(update={"max_age": 2})
    swarm.recipe = swarm.recipe.model_copy(update={"learner": learner})
    swarm.learner = swarm.node(0)
    swarm.grow(20, keyframes=[5, 10, 15])
    await follow_each(swarm, await start(), 20)
    node = await start()
    await swarm.learner.context.transport.stop()
    assert node.versions.head == swarm.version(20) and not node.versions.has_state(node.versions.head)
    running = asyncio.create_task(node.follower.run())
    await asyncio.wait_for(node.versions.wait_for_weights(), 30)
    running.cancel()
    await asyncio.gather(running, return_exceptions=True)
    assert holds(swarm, node, 20)


async def test_a_damaged_delta_costs_a_lone_node_only_the_versions_after_it(swarm, start):
    swarm.grow(6)
    await follow_each(swarm, await start(), 6)
    node = await start()
    await swarm.learner.context.transport.stop()
    path = node.versions.files.content_path(swarm.content(5).content_hash)
    path.write_bytes(path.read_bytes()[::-1])
    await asyncio.wait_for(node.follower._rebuild_head(), 60)
    assert node.versions.head == swarm.version(4) and holds(swarm, node, 4)


async def test_a_damaged_copy_is_replaced_from_the_one_before_it(swarm, start):
    swarm.grow(30, keyframes=[10, 20, 25, 28])
    node = await start()
    for step in (3, 5, 26):
        await follow_each(swarm, node, step)
        await node.fetcher.save(swarm.version(step))
    await follow_each(swarm, node, 30)
    assert node.steps() == [5, 26]
    node.versions.files.saved_path(swarm.version(26).hash).write_bytes(b"damaged")
    node = await start()
    await swarm.learner.context.transport.stop()
    await node.follower._rebuild_head()
    assert node.versions.head == swarm.version(30) and holds(swarm, node, 30)


async def test_a_stop_in_the_middle_of_a_patch_still_writes_a_copy(swarm, start, monkeypatch):
    swarm.grow(3)
    node = await start()
    await follow_each(swarm, node, 2)
    has_begun, may_end, apply_into = threading.Event(), threading.Event(), delta.apply_into

    def held_up(*args, **options):
        has_begun.set()
        may_end.wait(30)
        apply_into(*args, **options)

    monkeypatch.setattr(delta, "apply_into", held_up)
    following = asyncio.create_task(follow(swarm, node, 3))
    await asyncio.to_thread(has_begun.wait, 30)
    await end_tasks([following])
    asyncio.get_running_loop().call_soon(may_end.set)
    await node.follower.copies.save_before_stop()
    assert node.steps() == [3] and holds(swarm, await start(), 3)


@pytest.mark.parametrize("has_crashed", [False, True])
async def test_a_newcomer_gets_an_anchor_from_a_leader_that_has_restarted(swarm, start, monkeypatch, has_crashed):
    monkeypatch.setattr(WeightsFetcher, "keeps_history", True)
    monkeypatch.setattr(copies, "KEYFRAME_POLL_S", 0.0)
    swarm.grow(12, keyframes=[10])
    node = await start()
    await follow_each(swarm, node, 12)
    if not has_crashed:
        await node.follower.copies.save_before_stop()
        assert node.steps() == [10, 12]
    node = await start()
    await swarm.learner.context.transport.stop()
    await node.follower._rebuild_head()
    if has_crashed:
        is_rebuilt, rebuild = asyncio.Event(), node.fetcher.rebuild

        async def watched(version):
            await rebuild(version)
            is_rebuilt.set()

        node.fetcher.rebuild = watched
        restoring = asyncio.create_task(node.follower.copies.restore_keyframes())
        await asyncio.wait_for(is_rebuilt.wait(), 30)
        await end_tasks([restoring])
    newcomer = swarm.node(2)
    await newcomer.context.transport.start()
    await newcomer.context.transport.join(node.context.transport.addresses())
    swarm.teach(newcomer)
    keyframe = WeightSource(swarm.version(10), swarm.content(10, "anchor"), node.context.me)
    await newcomer.fetcher._fetch([keyframe], lambda: (node.context.me,))
    assert swarm.content(10, "anchor").content_hash in newcomer.contents()


async def test_a_flipped_bit_in_memory_is_found_and_blames_nobody(swarm, start):
    swarm.grow(3)
    node = await start()
    await follow_each(swarm, node, 2)
    with node.versions.state_path(node.versions.head).open("r+b") as file:
        file.seek(-2, 2)
        file.write(b"\x55\x55")
    await follow(swarm, node, 3)
    assert holds(swarm, node, 3) and not node.context.log.faults.of(swarm.learner.context.me)


async def test_a_false_delta_is_refused_and_the_head_comes_back(swarm, start, monkeypatch):
    swarm.grow(3)
    node = await start()
    await follow_each(swarm, node, 2)
    real = delta.state_hash
    monkeypatch.setattr(delta, "state_hash", lambda path: b"" if real(path) == swarm.version(3).hash else real(path))
    with pytest.raises(BadRecord, match="gives a different state"):
        await follow(swarm, node, 3)
    await node.follower._rebuild_head()
    assert node.versions.head == swarm.version(2) and holds(swarm, node, 2)


async def test_a_deleted_cache_is_replaced_before_the_next_version_is_adopted(swarm, start):
    swarm.grow(4)
    node = await start()
    await follow_each(swarm, node, 3)
    shutil.rmtree(node.context.home.blobs)
    await follow(swarm, node, 4)
    assert node.steps() == [4]
    assert holds(swarm, await start(), 4)


async def test_without_room_in_memory_each_version_goes_to_the_disk(swarm, start):
    swarm.grow(3)
    node = await start(num_states=0)
    await follow_each(swarm, node, 3)
    assert node.steps() == [3] and node.versions.files.spilled_bytes >= 3 * STATE_BYTES


async def test_a_stopped_home_exports_any_version_and_keeps_what_the_head_needs(swarm, start, tmp_path):
    swarm.grow(20)
    node = await start()
    await follow_each(swarm, node, 20)
    stored = versions_of(node.context.home, swarm.recipe, "")
    for step in (20, 11):
        exported = stored.weights_file(swarm.version(step), tmp_path, lambda: swarm.folder / "base")
        assert exported.read_bytes() == swarm.learner.versions.state_path(swarm.version(step)).read_bytes()
    deltas = {node.versions.files.content_path(swarm.content(step).content_hash) for step in range(1, 21)}
    assert deltas <= stored.files_to_rebuild(stored.head)


def test_a_copy_is_due_hourly_at_an_anchor_or_when_it_is_urgent():
    head, best = factories.version(9), factories.version(4)

    def due(since_s, is_keyframe=False, is_urgent=False, lasting=()):
        return next_copy(head, is_keyframe=is_keyframe, is_urgent=is_urgent, since_copy_s=since_s, lasting=lasting)

    assert due(COPY_EVERY_S - 1, is_keyframe=True, lasting=[best]) is None
    assert due(COPY_EVERY_S) is None
    assert due(COPY_EVERY_S, is_keyframe=True) == due(COPY_EVERY_S + KEYFRAME_WAIT_S) == due(0, is_urgent=True) == head
    assert due(COPY_EVERY_S, lasting=[best]) == due(0, is_urgent=True, lasting=[best]) == best


@pytest.mark.parametrize(
    ("num_deltas", "budget_bytes", "is_urgent"),
    [(MAX_DELTAS - 1, 10**6, False), (MAX_DELTAS, 10**6, True), (50, 1500, False), (51, 1500, True), (25, 0, False)],
)
def test_the_deltas_since_a_copy_are_bounded_in_number_and_size(num_deltas, budget_bytes, is_urgent):
    deltas = (Content("delta", factories.BASE, bytes(32), 10, (bytes(32),)),) * num_deltas
    assert is_copy_urgent(Recovery(factories.BASE, deltas), 1000, budget_bytes) == is_urgent


@pytest.mark.parametrize(("num_deltas", "is_urgent"), [(80, False), (81, True)])
def test_large_deltas_bring_a_copy_sooner_on_a_large_disk_too(num_deltas, is_urgent):
    deltas = (factories.content(b"delta", 100, factories.BASE),) * num_deltas
    assert is_copy_urgent(Recovery(factories.BASE, deltas), 1000, 10**9) == is_urgent
