"""Nodes that are far behind, in a swarm whose deltas are so small that old ones cost less than a keyframe."""

import asyncio
from pathlib import Path

import pytest

from p2prl.runtime.clock import LoopClock
from tests import factories
from tests.unit.version_nodes import Node, Swarm, holds
from tests.unit.versions.long_chain import lengthen
from tests.unit.versions.transfer.transfers import now, virtual

KEYFRAMES = (5, 10)
NEWEST = 12
MAX_S = 10.0
MAX_MANIFESTS = 200  # of a chain of any length


async def until_it_follows(node: Node, holder: Node, max_s: float = MAX_S) -> None:
    """News of other heads come all the time, and cut short what brings no bytes."""
    began, running, other = now(), asyncio.create_task(node.follower.run()), factories.identity(9).peer_id
    head, head_id = holder.versions.head, holder.versions.head_id
    try:
        while node.versions.head != head:
            assert now() - began < max_s
            node.versions.heard_of(head_id, holder.context.me)
            node.versions.heard_of(holder.versions.tree.link(head_id).parent_id, other)
            await asyncio.sleep(0.25)
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("held", [0, 3])
def test_a_node_far_behind_follows_at_once(memory_path: Path, held: int) -> None:
    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=2)
        node = swarm.node(1)
        await swarm.connect(node)
        if held:
            swarm.grow(held)
            swarm.teach(node)
            await node.fetcher.obtain(swarm.version(held), lambda: (swarm.learner.context.me,))
            node.versions.adopt(swarm.manifests[held - 1][0])
            await asyncio.sleep(300.0)  # it is away, and nobody keeps deltas for it any more
        swarm.grow(NEWEST - held, keyframes=KEYFRAMES)
        swarm.teach(node)
        await swarm.learner.fetcher.collect()
        await until_it_follows(node, swarm.learner)
        assert holds(swarm, node, NEWEST)
        swarm.close()

    virtual(program)


@pytest.mark.parametrize("num", [5, 50, 500, pytest.param(5000, marks=pytest.mark.slow)])
def test_a_newcomer_follows_a_chain_of_any_length_when_its_oldest_nodes_are_gone(memory_path: Path, num: int) -> None:
    """The node that is left came late itself, so it has few of the deltas that a newcomer would like best."""

    async def program() -> None:
        swarm = Swarm(memory_path / "swarm", LoopClock(), max_age=16)
        latecomer, newcomer = swarm.node(1), swarm.node(2)
        await swarm.connect(latecomer, newcomer)
        await lengthen(swarm.learner, max(2, num - 12))
        await until_it_follows(latecomer, swarm.learner)
        await lengthen(swarm.learner, num)
        await until_it_follows(latecomer, swarm.learner)
        swarm.network.crash(swarm.learner.context.me)
        await until_it_follows(newcomer, latecomer)
        assert len(newcomer.versions.tree) < MAX_MANIFESTS
        swarm.close()

    virtual(program)
