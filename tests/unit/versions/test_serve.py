"""Damaged files on a holder's disk: peers don't blame the holder, its owner is told, the file is fetched again."""

import asyncio
import threading
from pathlib import Path

import msgspec
import pytest

from p2prl.errors import StoreError
from p2prl.step_records import StepReport
from p2prl.versions.chain.contents import hash_file
from p2prl.versions.store import KnownManifest
from tests import factories
from tests.unit.version_nodes import Node, Swarm, holds, obtain

Told = list[tuple[str, str, dict[str, object]]]


def flip(path: Path) -> None:
    data = bytearray(path.read_bytes())
    data[-1] ^= 1
    path.write_bytes(data)


def listen(node: Node) -> Told:
    told: Told = []
    node.context.log._write = lambda level, event, values: told.append((level, event, values))
    return told


async def pair(swarm: Swarm, step: int) -> tuple[Node, Node]:
    """A holder that got this version, and one that wants it."""
    holder, wanting = swarm.node(1), swarm.node(2)
    await swarm.connect(holder, wanting)
    for node in (holder, wanting):
        swarm.teach(node)
    await obtain(swarm, holder, step)
    return holder, wanting


async def take_from(holder: Node, wanting: Node, swarm: Swarm, step: int) -> None:
    await asyncio.wait_for(wanting.fetcher.obtain(swarm.version(step), lambda: (holder.context.me,)), 60)


async def taken_until_it_is_found(holder: Node, wanting: Node, swarm: Swarm, step: int) -> None:
    holder.versions.news.clear()
    taking = asyncio.create_task(take_from(holder, wanting, swarm, step))
    await asyncio.wait_for(holder.versions.news.wait(), 60)
    taking.cancel()
    await asyncio.gather(taking, return_exceptions=True)
    assert not wanting.versions.has_state(swarm.version(step))


async def mended(swarm: Swarm, node: Node) -> None:
    """Wait until the node's own loop has fetched the damaged files again."""
    node.versions.leader = swarm.learner.context.me
    assert node.fetcher.served.lost
    node.versions.news.set()
    running = asyncio.create_task(node.follower.run())
    try:
        async with asyncio.timeout(60):
            while node.fetcher.served.lost:  # noqa: ASYNC110 nothing tells of it
                await asyncio.sleep(0.01)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


async def test_a_delta_that_rotted_is_dropped_told_of_and_got_again(swarm: Swarm) -> None:
    swarm.grow(2)
    holder, wanting = await pair(swarm, 2)
    told, name = listen(holder), swarm.content(2).content_hash
    flip(holder.versions.files.content_path(name))
    await taken_until_it_is_found(holder, wanting, swarm, 2)
    assert wanting.context.log.faults.of(holder.context.me) == 0, "nothing false came"
    assert not holder.versions.files.has_content(name)
    assert [event for level, event, _ in told if level == "warning"] == [
        f"the delta {name.hex()[:16]} was damaged on this disk; it is fetched again"
    ]
    await mended(swarm, holder)
    assert holder.versions.files.has_content(name)
    await take_from(holder, wanting, swarm, 2)
    assert holds(swarm, wanting, 2)


async def test_a_state_that_rotted_stays_for_its_readers_until_it_is_made_again(swarm: Swarm) -> None:
    """As a keyframe it is served, as the head it is in use."""
    swarm.grow(2, keyframes=[2], tell=lambda step, parent, version, contents: contents[-1:] if step == 2 else contents)
    holder, wanting = await pair(swarm, 2)
    told, name, path = listen(holder), swarm.version(2).hash, holder.versions.state_path(swarm.version(2))
    assert holder.fetcher.served.find(swarm.content(2, "anchor").content_hash) == path
    flip(path)
    await taken_until_it_is_found(holder, wanting, swarm, 2)
    assert path.is_file() and not holder.versions.files.has_state(name)
    assert any("the state" in event and "damaged" in event for _, event, _ in told)
    await mended(swarm, holder)
    assert holds(swarm, holder, 2)
    await take_from(holder, wanting, swarm, 2)
    assert holds(swarm, wanting, 2)


async def test_what_nobody_gives_any_more_is_asked_for_again_later(swarm: Swarm) -> None:
    swarm.grow(1)
    holder, wanting = await pair(swarm, 1)
    name = swarm.content(1).content_hash
    flip(holder.versions.files.content_path(name))
    await taken_until_it_is_found(holder, wanting, swarm, 1)
    await holder.fetcher.mend(tuple)
    assert holder.fetcher.served.lost == {name}
    await holder.fetcher.mend(lambda: (swarm.learner.context.me,))
    assert holder.fetcher.served.lost == set() and holder.versions.files.has_content(name)


async def test_what_a_complaint_finds_whole_stays(swarm: Swarm) -> None:
    """A piece was misread once, or the file was replaced meanwhile."""
    swarm.grow(2, keyframes=[2])
    holder, _ = await pair(swarm, 2)
    served, name, keyframe = (
        holder.fetcher.served,
        swarm.content(2).content_hash,
        swarm.content(2, "anchor").content_hash,
    )
    path = served.find(keyframe)
    for each in (name, keyframe):
        await served._on_damage(each)
    assert (
        holder.versions.files.has_content(name) and holder.versions.has_state(swarm.version(2)) and served.lost == set()
    )
    assert served.find(keyframe) == path


async def test_a_state_is_read_once_for_all_the_anchors_that_manifests_name_of_it(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm.grow(2, keyframes=[2])
    holder, _ = await pair(swarm, 2)
    served, read = holder.fetcher.served, []
    monkeypatch.setattr("p2prl.versions.sync.serve.hash_file", lambda path: read.append(path) or hash_file(path))
    honest = swarm.manifests[1][2]
    false = [factories.content(b"false %d" % number, 1000) for number in range(20)]
    for number, content in enumerate(false):
        holder.versions.known[bytes([number]) * 32] = KnownManifest(
            msgspec.structs.replace(honest, contents=(content,)), b""
        )
    assert [served.find(content.content_hash) for content in false] == [None] * 20
    path = holder.versions.state_path(swarm.version(2))
    assert served.find(swarm.content(2, "anchor").content_hash) == path and read == [path]
    holder.fetcher.served.forget_all_but(set())
    assert served.find(swarm.content(2, "anchor").content_hash) == path and read == [path], "it is here still"


async def test_our_own_state_is_not_read_for_its_anchor(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    swarm.grow(1, keyframes=[1])
    learner, manifest = swarm.learner, swarm.manifests[0][2]
    with learner.fetcher.publishing(StepReport(manifest.version, "", manifest.contents, 1.0, {}, 1, 1, 1.0, ())):
        pass
    monkeypatch.setattr("p2prl.versions.sync.serve.hash_file", lambda path: pytest.fail("it was read"))
    found = learner.fetcher.served.find(swarm.content(1, "anchor").content_hash)
    assert found == learner.versions.state_path(swarm.version(1))


async def test_while_a_large_file_is_read_nobody_waits_for_another(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm.grow(2, keyframes=[1, 2])
    holder, _ = await pair(swarm, 2)
    served, begun, go_on = holder.fetcher.served, threading.Event(), threading.Event()
    first, second = (swarm.content(step, "anchor").content_hash for step in (1, 2))
    await obtain(swarm, holder, 1)
    served.made(swarm.version(1).hash)

    def slowly(path: Path) -> bytes:
        begun.set()
        assert go_on.wait(10)
        return hash_file(path)

    monkeypatch.setattr("p2prl.versions.sync.serve.hash_file", slowly)
    reading = asyncio.create_task(asyncio.to_thread(served.find, first))
    await asyncio.to_thread(begun.wait, 10)
    assert served.find(second) is None and served.find(bytes(32)) is None, "at once"
    go_on.set()
    assert await reading == holder.versions.state_path(swarm.version(1))
    assert served.find(second) == holder.versions.state_path(swarm.version(2))


async def test_a_repair_that_fails_on_the_disk_is_reported_until_it_succeeds(swarm: Swarm, monkeypatch) -> None:
    swarm.grow(1)
    holder, wanting = await pair(swarm, 1)
    flip(holder.versions.files.content_path(swarm.content(1).content_hash))
    await taken_until_it_is_found(holder, wanting, swarm, 1)
    holder.versions.leader = swarm.learner.context.me
    holder.versions.news.clear()

    async def fail(*arguments) -> None:
        raise StoreError("no space left")

    with monkeypatch.context() as patch:
        patch.setattr(holder.fetcher, "_fetch", fail)
        await holder.follower._repair()
    assert holder.context.log.notices["repair_failed"].message == "no space left"
    await holder.follower._repair()
    assert not holder.fetcher.served.lost and "repair_failed" not in holder.context.log.notices
