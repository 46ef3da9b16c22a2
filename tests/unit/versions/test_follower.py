"""Which head is followed, and what keeps nobody waiting."""

import asyncio
import random
import threading
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from p2prl.errors import Unreachable
from p2prl.records import Content, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.runtime.database import swarm_key
from p2prl.versions.chain.table import HEAD
from p2prl.versions.sync import follower as follow_room
from p2prl.versions.sync.follower import FAN_OUT, upstream
from p2prl.versions.transfer.messages import HAVE, HaveReply
from p2prl.versions.transfer.partial import PartialFile
from tests import factories
from tests.unit.version_nodes import Node, Swarm, holds, obtain
from tests.unit.versions.transfer.transfers import content_of, data_of, virtual


def saved_head(swarm: Swarm, node: Node) -> bytes:
    rows = swarm._databases[-1].run(HEAD, (swarm_key("head", node.context.swarm),))
    return rows[0][0]


async def follow(node: Node, until: bytes) -> None:
    task = asyncio.create_task(node.follower.run())
    try:
        async with asyncio.timeout(60):
            while node.versions.head_id != until:
                node.versions.adopted.clear()
                await node.versions.adopted.wait()
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def test_a_head_that_stands_still_gives_way_to_other_news(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    """This holds for the leader's own head too, whose content may never come."""
    monkeypatch.setattr(follow_room, "STALLED_S", 0.3)
    monkeypatch.setattr(follow_room, "POLL_S", 0.05)
    swarm.grow(3)
    node = swarm.node(1)
    silent = swarm.network.transport(factories.identity(9).peer_id)
    await swarm.connect(node)
    await silent.start()
    await silent.join(list(swarm.learner.context.transport.addresses()))
    swarm.teach(node)

    async def nothing(peer: str, body: bytes) -> bytes:
        await asyncio.Event().wait()
        return b""

    silent.serve("have", nothing)
    node.versions.leader = silent.peer_id
    node.versions.heard_of(swarm.manifests[2][0], silent.peer_id)
    node.versions.heard_of(swarm.manifests[1][0], swarm.learner.context.me)
    await follow(node, swarm.manifests[1][0])
    assert holds(swarm, node, 2)


@pytest.mark.parametrize("has_leader", [True, False])
def test_a_head_that_died_with_its_holder_is_searched_for_again_only_without_a_leader(tmp_path, has_leader):
    searches = []

    async def unknown_head(peer, body):
        searches.append(peer)
        raise Unreachable("this node does not know that head")
        yield

    async def program():
        swarm = Swarm(tmp_path, LoopClock())
        node = await swarm.newcomer(1)
        other = swarm.learner.context
        other.transport.serve_stream("manifests", unknown_head)
        node.stores.peers.live = lambda: frozenset({node.context.me, other.me})
        node.versions.prefer(other.me if has_leader else "")
        lost_head = b"x" * 32
        node.versions.heard_of(lost_head, factories.identity(9).peer_id)
        with pytest.raises(TimeoutError):
            await follow(node, lost_head)
        swarm.close()

    virtual(program)
    assert len(searches) == 1 if has_leader else len(searches) > 3


async def test_reading_what_came_before_is_no_standstill(swarm: Swarm, monkeypatch: pytest.MonkeyPatch) -> None:
    """Half of a large version takes long to hash again: cut short each time, it would never come."""
    monkeypatch.setattr(follow_room, "STALLED_S", 0.2)
    monkeypatch.setattr(follow_room, "POLL_S", 0.05)
    swarm.grow(2)
    node = await swarm.newcomer(1)
    real, opened = PartialFile.open, []

    def slowly(folder: Path, content: Content) -> PartialFile:
        opened.append(content.content_hash)
        threading.Event().wait(1.0)  # of a slow disk
        return real(folder, content)

    monkeypatch.setattr(PartialFile, "open", slowly)
    learner = swarm.learner.context.me
    node.versions.leader = learner
    node.versions.heard_of(swarm.manifests[1][0], learner)
    node.versions.heard_of(swarm.manifests[0][0], factories.identity(9).peer_id)
    await follow(node, swarm.manifests[1][0])
    assert sorted(opened) == sorted(swarm.content(step).content_hash for step in (1, 2)), "each once"


async def test_a_newcomer_takes_manifests_and_weights_and_tidies_up(swarm: Swarm) -> None:
    swarm.grow(20, keyframes=[9], since={16: 9})
    node = swarm.node(1)
    await swarm.connect(node)
    swarm.teach(node)  # no election here, so no mandates
    node.versions.heard_of(swarm.manifests[-1][0], swarm.learner.context.me)
    await follow(node, swarm.manifests[-1][0])
    assert holds(swarm, node, 20)
    assert saved_head(swarm, node) == swarm.manifests[-1][0]
    await node.follower._collect_garbage()
    assert node.steps() == [20]


def test_a_disk_that_fills_while_a_head_comes_stops_it_until_there_is_room(memory_path: Path) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock())
        swarm.grow(1)
        node = await swarm.newcomer(1)
        serves = False

        async def have(peer: str, body: bytes) -> bytes:
            return codec.encode(HaveReply(b"\x01" if serves else b""))

        swarm.learner.context.transport.serve(HAVE, have)
        running = asyncio.create_task(node.follower.run())
        node.versions.heard_of(swarm.manifests[0][0], swarm.learner.context.me)
        await asyncio.sleep(2.0)
        assert node.versions.transfers
        node.context.pause.disk_full = True
        await asyncio.sleep(2 * follow_room.POLL_S)
        assert not node.versions.transfers
        serves = True
        await asyncio.sleep(60.0)
        assert not node.versions.transfers and node.versions.head.step == 0
        assert not node.context.log.faults.of(swarm.learner.context.me), "that is nobody's fault"
        node.context.pause.disk_full = False
        async with asyncio.timeout(10.0):
            await node.versions.adopted.wait()
        assert holds(swarm, node, 1)
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        swarm.close()

    virtual(program)


async def test_a_way_of_many_states_is_not_begun(swarm: Swarm) -> None:
    """Deltas as large as states: no learner publishes so many without a keyframe, and they fill a disk."""

    def huge(step: int, parent: Version, version: Version, contents: list[Content]) -> list[Content]:
        lie = content_of(data_of(40_000, step))
        return [msgspec.structs.replace(lie, kind="delta", base=parent)]

    swarm.grow(8, tell=huge)
    node = await swarm.newcomer(1)
    before = swarm.learner.context.transport.traffic().received
    with pytest.raises(Unreachable, match=r"the cheapest path to version .* has \d+ bytes"):
        await obtain(swarm, node, 8)
    assert swarm.learner.context.transport.traffic().received == before, "nobody was asked for any of it"


@pytest.mark.parametrize(("num_members", "num_known"), [(100, 100), (3000, 200), (3000, 10)])
def test_a_new_manifest_goes_down_a_tree_so_that_no_peer_sends_it_to_many(num_members: int, num_known: int) -> None:
    draw, nodes = random.Random(1), [f"peer {number}" for number in range(num_members)]
    holder, others = nodes[0], nodes[1:]
    learners = {f"learner {number}" for number in range(3)}  # which get each manifest from the holder
    above = {
        me: upstream(b"manifest", holder, me, draw.sample(nodes, num_known), num_members, learners) or holder
        for me in others
    }
    asked = Counter(above.values())
    assert asked[holder] <= 2 * FAN_OUT, "however few peers each node knows"
    assert max(number for peer, number in asked.items() if peer not in learners) <= 4 * FAN_OUT
    for me in others:
        for _ in range(12):
            me = above.get(me, holder)
        assert me in {holder, *learners}, "peers that wait for each other"
