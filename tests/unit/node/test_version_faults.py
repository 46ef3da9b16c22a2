"""Paths that are long, costly, doubled or rotted: they cost bounded work and disk, and only the guilty are blamed."""

import asyncio
import threading
from pathlib import Path

import pytest
from blake3 import blake3

from p2prl.config import NodeConfig
from p2prl.errors import BadRecord, StoreError
from p2prl.records import Content, Version
from p2prl.versions.chain.contents import content_of
from p2prl.versions.deltas import delta
from p2prl.versions.sync import applier
from p2prl.versions.transfer.partial import PartialFile, unfinished_downloads
from p2prl.versions.weight_files import path_of
from tests.sim.scripted_ports import write_version
from tests.unit import version_nodes
from tests.unit.version_nodes import NUM_WORDS, Node, Swarm, holds, obtain, words

Passes = list[int]


@pytest.fixture
def passes(monkeypatch: pytest.MonkeyPatch) -> Passes:
    """How many deltas were applied at once, pass by pass."""
    made: Passes = []
    real = delta.apply_into

    def counted(parent: Path, deltas: list[Path], *args: object, **more: object) -> None:
        made.append(len(deltas))
        real(parent, deltas, *args, **more)  # pyright: ignore

    monkeypatch.setattr("p2prl.versions.deltas.delta.apply_into", counted)
    return made


async def newcomer(swarm: Swarm, config: NodeConfig | None = None) -> Node:
    node = swarm.node(1, config)
    await swarm.connect(node)
    swarm.teach(node)
    return node


def state_files(node: Node) -> int:
    return sum(path.is_file() for path in node.context.home.states.rglob("*"))


async def test_steps_that_change_nothing_share_a_content(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(version_nodes, "words", lambda step: words(min(step, 1)))
    swarm.grow(4)
    assert swarm.content(3).content_hash == swarm.content(4).content_hash
    node = await newcomer(swarm)
    await obtain(swarm, node, 4)
    assert holds(swarm, node, 4)


async def test_a_long_path_is_applied_in_passes_that_leave_no_state_behind(swarm: Swarm, passes: Passes) -> None:
    swarm.grow(2 * delta.MAX_MERGED + 3)
    node = await newcomer(swarm)
    await obtain(swarm, node, 2 * delta.MAX_MERGED + 3)
    assert passes == [delta.MAX_MERGED, delta.MAX_MERGED, 3]
    assert holds(swarm, node, 2 * delta.MAX_MERGED + 3) and state_files(node) == 1


async def test_a_delta_bomb_is_a_pass_of_its_own(swarm: Swarm, passes: Passes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Every weight moves a step: a hundred bytes, and the work of a hundred deltas."""

    def all_change(step: int) -> bytes:
        return b"".join((16_000 + step + number % 7).to_bytes(2, "little") for number in range(NUM_WORDS))

    monkeypatch.setattr(version_nodes, "words", lambda step: words(0) if step == 0 else all_change(step))
    swarm.grow(10)
    assert all(swarm.content(step).content_bytes < 0.02 * 2 * NUM_WORDS for step in range(2, 11))
    node = await newcomer(swarm)
    await obtain(swarm, node, 10)
    assert max(passes) <= applier.MAX_REWRITES and holds(swarm, node, 10)
    assert node.steps() == [1, 10], "the anchor, and the version"


async def test_a_pass_that_nobody_waits_for_stops_and_the_next_attempt_succeeds(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(delta, "MAX_MERGED", 2)
    swarm.grow(6)
    node = await newcomer(swarm)
    applying, go_on, real, ended = threading.Event(), threading.Event(), delta.apply_into, threading.Event()
    failures: list[BaseException] = []

    def slow(parent: Path, deltas: list[Path], *args: object, **more: object) -> None:
        if parent.name.endswith(".staged"):  # the second pass
            applying.set()
            assert go_on.wait(30)
        try:
            real(parent, deltas, *args, **more)  # pyright: ignore
        except BaseException as error:
            failures.append(error)
            ended.set()
            raise

    with monkeypatch.context() as patch:
        patch.setattr("p2prl.versions.deltas.delta.apply_into", slow)
        task = asyncio.create_task(obtain(swarm, node, 6))
        await asyncio.to_thread(applying.wait, 30)
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        go_on.set()
        assert await asyncio.to_thread(ended.wait, 30)
    assert "no longer wanted" in str(failures[0]) and node.steps() == []
    await obtain(swarm, node, 6)
    assert holds(swarm, node, 6) and not list(node.context.home.states.glob("*.staged"))


async def test_finding_the_wrong_delta_of_a_long_path_leaves_no_file_behind(swarm: Swarm) -> None:
    def lying(step: int, parent: Version, version: Version, contents: list[Content]) -> list[Content]:
        """Leads, it says, to the version; it doesn't."""
        if step != 8:
            return contents
        made = swarm.folder / "lie"
        write_version(swarm.folder / "other", words(99))
        delta.encode(swarm.learner.versions.files.state_path(parent.hash), swarm.folder / "other", made)
        data = bytearray(made.read_bytes())
        data[40:72] = version.hash
        made.write_bytes(data[:-32] + blake3(data[:-32]).digest())
        content = content_of(made, "delta", parent)
        path_of(swarm.learner.context.home.blobs, content.content_hash).parent.mkdir(exist_ok=True)
        made.rename(path_of(swarm.learner.context.home.blobs, content.content_hash))
        return [content]

    swarm.grow(8, tell=lying)
    node = await newcomer(swarm)
    with pytest.raises(BadRecord, match="gives a different state"):
        await obtain(swarm, node, 8)
    assert [way[0] for way in node.fetcher._bad] == [swarm.content(8).content_hash]
    assert state_files(node) == 0
    assert node.fetcher.plan(swarm.version(7)).num_bytes == 0, "the good deltas stay"


@pytest.mark.parametrize("damage", ["rotted", "gone"])
async def test_an_anchor_that_rotted_before_it_was_used_is_nobodys_fault(swarm: Swarm, damage: str) -> None:
    swarm.grow(1, keyframes=[1], tell=lambda step, parent, version, contents: contents[1:])
    content = swarm.content(1, "anchor")
    node = await newcomer(swarm)
    path = path_of(node.context.home.blobs, content.content_hash)
    path.parent.mkdir()
    path.write_bytes(bytes(content.content_bytes))
    node.versions.files.open()
    if damage == "gone":
        path.unlink()
    await obtain(swarm, node, 1)
    assert holds(swarm, node, 1)
    assert not node.fetcher._bad and node.context.log.faults.of(swarm.learner.context.me) == 0


async def test_an_anchor_whose_state_is_made_again_is_compared_again(swarm: Swarm) -> None:
    """The downloaded keyframe may have a different layout than the state that deltas give."""
    swarm.grow(2, keyframes=[2])
    node = await newcomer(swarm)
    name, keyframe = swarm.version(2).hash, swarm.content(2, "anchor").content_hash
    node.fetcher.served.is_keyframe(bytes(32), name)
    await obtain(swarm, node, 2)
    assert node.fetcher.served.find(keyframe) == node.versions.files.state_path(name)


async def test_parts_of_what_is_not_wanted_any_more_go(swarm: Swarm) -> None:
    """Partial files of versions on our own chain go too: the version is here, or was not needed."""
    swarm.grow(4, keyframes=[2, 4])
    node = await newcomer(swarm)
    await obtain(swarm, node, 3)
    node.versions.adopt(swarm.manifests[2][0])
    for step in (2, 4):
        PartialFile.open(node.context.home.blobs, swarm.content(step, "anchor"))
    await node.fetcher.collect()
    ahead = swarm.content(4, "anchor").content_hash.hex()
    assert {path.name[1:65] for path in unfinished_downloads(node.context.home.blobs)} == {ahead}


async def test_what_can_not_be_dropped_keeps_nobody_from_the_next_head(
    swarm: Swarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    swarm.grow(3)
    node = await newcomer(swarm)
    with monkeypatch.context() as patch:
        patch.setattr(node.versions.files, "drop_parts", refuse)
        await node.follower._collect_garbage()
    assert node.context.log.notices["weights_kept"].message == "can't drop weights"
    node.follower._collected_head = b""
    await node.follower._collect_garbage()
    assert "weights_kept" not in node.context.log.notices


def refuse(*_: object) -> None:
    raise StoreError("can't drop weights")


async def test_a_learner_whose_parent_rotted_publishes_the_whole_state(swarm: Swarm) -> None:
    """A delta from what is no version would fit nobody's."""
    swarm.grow(1)
    path = swarm.learner.versions.files.state_path(swarm.version(1).hash)
    path.write_bytes(path.read_bytes()[:-1] + b"\xff")
    swarm.grow(1)
    assert [content.kind for content in swarm.manifests[1][2].contents] == ["anchor"]
    node = await newcomer(swarm)
    await obtain(swarm, node, 2)
    assert holds(swarm, node, 2)


def test_a_delta_is_held_to_what_its_header_says(tmp_path: Path) -> None:
    """While it is read: that is what a pass is planned by."""
    write_version(tmp_path / "old", words(0))
    child = write_version(tmp_path / "new", words(5))
    delta.encode(tmp_path / "old", tmp_path / "new", tmp_path / "delta")
    data = bytearray((tmp_path / "delta").read_bytes())
    data[80:88] = (1).to_bytes(8, "little")
    (tmp_path / "delta").write_bytes(data[:-32] + blake3(data[:-32]).digest())
    assert delta.read_header(tmp_path / "delta").num_changed == 1
    with pytest.raises(BadRecord, match="has more or fewer changes than its header says"):
        delta.apply(tmp_path / "old", [tmp_path / "delta"], tmp_path / "out", expected=child)
