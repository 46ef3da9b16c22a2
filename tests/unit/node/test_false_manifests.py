"""False manifests of an honest version, in a swarm where every peer may publish: they harm only their publisher."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import pytest

from p2prl.errors import BadRecord
from p2prl.records import Content, Vote
from p2prl.runtime import codec
from p2prl.versions.chain.contents import content_of
from p2prl.versions.store import KnownManifest
from p2prl.versions.transfer.partial import PartialFile, part_bytes
from p2prl.versions.weight_files import path_of
from tests.unit.version_nodes import Node, Swarm, holds, obtain


def say(swarm: Swarm, stranger: Node, step: int, contents: Sequence[Content]) -> bytes:
    """Let the stranger publish that version too, with its own vote; return the id of its manifest, which it serves."""
    me = stranger.context.me
    term = swarm.version(step).term
    vote = codec.sign_record(Vote(term, me, me, (me,)), stranger.context.identity, swarm.recipe.swarm_id)
    honest = swarm.manifests[step - 1][2]
    made = msgspec.structs.replace(honest, learner=me, contents=tuple(contents), votes=(vote,))
    data = codec.sign_record(made, stranger.context.identity, swarm.recipe.swarm_id)
    name = codec.signed_id(data)
    stranger.versions.tree.add(name, made)
    stranger.versions.known[name] = KnownManifest(made, data)
    return name


async def pair(swarm: Swarm) -> tuple[Node, Node]:
    node, stranger = swarm.node(1), swarm.node(2)
    await swarm.connect(node, stranger)
    swarm.teach(node)
    return node, stranger


@pytest.mark.parametrize(
    "lie",
    [{"content_bytes": 1, "pieces": (codec.content_hash(b"x"),)}, {"pieces": (bytes(32),)}, {"content_bytes": 1}],
    ids=["short", "other pieces", "other size"],
)
@pytest.mark.parametrize("kind", ["anchor", "delta"])
async def test_an_honest_name_with_another_size_or_list_is_refused(
    swarm: Swarm, kind: str, lie: dict[str, Any]
) -> None:
    swarm.grow(2, keyframes=[1])
    node, stranger = await pair(swarm)
    honest = swarm.content(1, kind)
    PartialFile.open(node.context.home.blobs, honest)
    false = say(swarm, stranger, 1, [msgspec.structs.replace(honest, **lie)])
    with pytest.raises(BadRecord, match="announces a content whose name .* does not match its pieces") as failure:
        await node.follower.manifests.fetch(false, (stranger.context.me,))
    assert failure.value.peer == stranger.context.me
    assert false not in node.versions.tree and false not in node.versions.known
    await obtain(swarm, node, 2, stranger)
    assert holds(swarm, node, 2)
    assert not node.fetcher._bad and node.context.log.faults.of(swarm.learner.context.me) == 0


async def test_a_strangers_own_content_is_tried_and_bars_itself_alone(swarm: Swarm, tmp_path: Path) -> None:
    """One byte is cheaper than an honest delta, and comes first."""
    swarm.grow(2)
    node, stranger = await pair(swarm)
    (tmp_path / "lie").write_bytes(b"x")
    lie = content_of(tmp_path / "lie", "delta", swarm.base)
    path = path_of(stranger.context.home.blobs, lie.content_hash)
    path.parent.mkdir(parents=True)
    (tmp_path / "lie").rename(path)
    stranger.versions.files.scan()
    await node.follower.manifests.fetch(say(swarm, stranger, 1, [lie]), (stranger.context.me,))
    await obtain(swarm, node, 2, stranger)
    assert holds(swarm, node, 2)
    assert [way[0] for way in node.fetcher._bad] == [lie.content_hash] and lie.content_hash not in node.contents()
    assert (
        node.context.log.faults.of(stranger.context.me) == 1
        and node.context.log.faults.of(swarm.learner.context.me) == 0
    )
    path = node.fetcher.plan(swarm.version(1))
    assert path is not None and [way.content for way in path.sources] == [swarm.content(1)]


async def test_what_came_of_an_honest_content_outlives_false_names_of_it(swarm: Swarm) -> None:
    swarm.grow(1)
    node, stranger = await pair(swarm)
    honest = swarm.content(1)
    partial = PartialFile.open(node.context.home.blobs, honest)
    assert partial.put(0, swarm.file(honest).read_bytes())
    node.versions.files.scan()
    false = say(swarm, stranger, 1, [msgspec.structs.replace(honest, content_bytes=1)])
    with pytest.raises(BadRecord):
        await node.follower.manifests.fetch(false, (stranger.context.me,))
    assert part_bytes(node.context.home.blobs, honest.content_hash) == honest.content_bytes
    await obtain(swarm, node, 1, stranger)
    assert holds(swarm, node, 1)
    assert node.context.transport.traffic().received.get("weights", 0) == 0, "not fetched again"
