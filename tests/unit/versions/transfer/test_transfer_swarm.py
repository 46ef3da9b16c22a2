"""A new version in a swarm: how often the learner uploads it, and how little slow or greedy peers delay the others."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from p2prl.errors import PeerError, Unreachable
from p2prl.network.metered_transport import closing
from p2prl.records import PIECE_BYTES, Content
from p2prl.runtime import codec
from p2prl.versions.transfer.messages import HAVE, PIECES, SMALL_BYTES, HaveReply, PieceHead, PieceRequest
from p2prl.versions.transfer.piece_scheduler import STALLED_S, STARVING_S
from p2prl.versions.transfer.upload_policy import LEARNER
from tests.unit.versions.transfer.transfers import MIB, Node, Swarm, data_of, now, virtual

DATA = data_of(3 * PIECE_BYTES + 1)
HEADS = 1.01  # for heads of pieces and refusals


async def led(folder: Path, num_nodes: int, up: float | None) -> tuple[Swarm, Node, list[Node]]:
    """A swarm, its learner, the others."""
    swarm = await Swarm(folder, num_nodes, up=up).start()
    learner, *others = swarm.nodes
    learner.is_learner = True
    return swarm, learner, others


async def spread(swarm: Swarm, content: Content, data: bytes, nodes: list[Node]) -> list[float]:
    """Download at several nodes at once; return when each has the content."""
    began = now()

    async def one(node: Node) -> float:
        path = await node.fetch(content)
        assert path.read_bytes() == data
        return now() - began

    return await asyncio.gather(*(one(node) for node in nodes))


@pytest.mark.slow
@pytest.mark.parametrize(("num_pieces", "up"), [(1, None), (3, 4.0 * MIB)])
def test_the_learner_uploads_three_copies_for_a_whole_swarm(memory_path: Path, num_pieces: int, up: float | None):
    async def program():
        swarm, learner, others = await led(memory_path, 10, up)
        data = data_of(num_pieces * PIECE_BYTES - 5)
        times = await spread(swarm, learner.hold(data), data, others)
        assert learner.given_bytes <= 3 * HEADS * len(data)
        if up is not None:
            alone = len(others) * len(data) / up
            assert max(times) < alone / 2, "the others' lines carry most of it"

    virtual(program)


def test_the_learner_serves_again_when_the_first_holders_die(memory_path: Path):
    async def program():
        swarm, learner, others = await led(memory_path, 8, 4.0 * MIB)
        data = data_of(PIECE_BYTES)
        content = learner.hold(data)
        first, rest = others[:3], others[3:]
        await spread(swarm, content, data, first)
        assert learner.given_bytes >= len(data)
        for node in first:
            swarm.network.crash(node.peer)
        began = now()
        await spread(swarm, content, data, rest)
        assert now() - began < 15.0
        assert learner.given_bytes <= (3 + 3) * HEADS * len(data), "three that died, three for the others"

    virtual(program)


def test_peers_that_hide_what_they_got_delay_little(memory_path: Path):
    async def program():
        swarm, learner, others = await led(memory_path, 8, 4.0 * MIB)
        data = data_of(PIECE_BYTES)
        content = learner.hold(data)
        greedy, rest = others[:3], others[3:]
        await spread(swarm, content, data, greedy)
        for node in greedy:
            node.find(content.content_hash).unlink()  # type: ignore[union-attr]
        began = now()
        await spread(swarm, content, data, rest)
        assert now() - began < 15.0

    virtual(program)


def test_peers_that_freeze_during_a_download_delay_little(memory_path: Path):
    async def program():
        swarm, learner, others = await led(memory_path, 6, 4.0 * MIB)
        data = data_of(PIECE_BYTES)
        content = learner.hold(data)
        frozen, rest = others[:3], others[3:]
        stuck = [asyncio.create_task(node.fetch(content)) for node in frozen]
        await asyncio.sleep(0.3)
        swarm.network.partition([node.peer for node in frozen], [node.peer for node in (learner, *rest)])
        began = now()
        await spread(swarm, content, data, rest)
        assert now() - began < LEARNER.slow_s + 15.0
        for task in stuck:
            task.cancel()
        await asyncio.wait(stuck)

    virtual(program)


def always_refuses(node: Node, ask: tuple[str, ...] = ()) -> None:
    """Claim to have the one piece, and never give it."""

    async def have(peer: str, body: bytes) -> bytes:
        return codec.encode(HaveReply(b"\x01"))

    async def pieces(peer: str, body: bytes) -> AsyncIterator[bytes]:
        yield codec.encode(PieceHead(0, 0, ask))

    node.transport.serve(HAVE, have)
    node.transport.serve_stream(PIECES, pieces)


@pytest.mark.parametrize("name_each_other", [False, True])
def test_peers_that_always_refuse_cut_nobody_off(memory_path: Path, name_each_other: bool):
    async def program():
        swarm, learner, others = await led(memory_path, 6, 8.0 * MIB)
        data = data_of(PIECE_BYTES)
        content = learner.hold(data)
        greedy, rest = others[:3], others[3:]
        await spread(swarm, content, data, greedy)
        for node in greedy:
            always_refuses(node, tuple(each.peer for each in greedy) if name_each_other else ())
        began = now()
        await spread(swarm, content, data, rest)
        assert now() - began < STARVING_S + 10.0

    virtual(program)


@pytest.mark.parametrize("leads", [True, False])
def test_many_slow_and_then_refusing_peers_cut_nobody_off(memory_path: Path, leads: bool):
    async def program():
        swarm, learner, others = await led(memory_path, 9, 8.0 * MIB)
        learner.is_learner = leads
        data = data_of(3 * MIB)
        content = learner.hold(data)
        *greedy, last = others
        request = codec.encode(PieceRequest(content.content_hash, (0,), 2**17))

        async def take_slowly(node: Node) -> None:
            """Request it until it comes, then read it slowly."""
            num_bytes = 0
            while num_bytes < len(data):
                num_bytes = 0
                with contextlib.suppress(PeerError):
                    async for item in node.transport.stream(learner.peer, PIECES, request, max_bytes=2**40):
                        await asyncio.sleep(LEARNER.slow_s / 25 if num_bytes else 0.0)
                        num_bytes += len(item)
                await asyncio.sleep(0.2)

        for node in greedy:
            always_refuses(node)
        taking = [asyncio.create_task(take_slowly(node)) for node in greedy]
        await asyncio.sleep(1.0)
        began = now()
        await spread(swarm, content, data, [last])
        assert now() - began < (STARVING_S + 15.0)
        for task in taking:
            task.cancel()
        await asyncio.wait(taking)

    virtual(program)


def test_peers_that_drip_cut_nobody_off(memory_path: Path):
    async def program():
        swarm, learner, others = await led(memory_path, 5, 8.0 * MIB)
        data = data_of(PIECE_BYTES)
        content = learner.hold(data)
        *greedy, last = others
        await spread(swarm, content, data, greedy)

        async def drip(peer: str, body: bytes) -> AsyncIterator[bytes]:
            yield codec.encode(PieceHead(0, PIECE_BYTES))
            for at in range(PIECE_BYTES):
                yield data[at : at + 1]
                await asyncio.sleep(1.0)

        for node in greedy:
            node.transport.serve_stream(PIECES, drip)
        began = now()
        await spread(swarm, content, data, [last])
        assert now() - began < (STARVING_S + 15.0) + 10.0

    virtual(program)


def test_our_own_low_cap_is_no_holders_fault(memory_path: Path):
    """Several streams share it: each piece takes longer than a holder may take alone."""

    async def program():
        swarm = await Swarm(memory_path, 4).start()
        *holders, fetcher = swarm.nodes
        for node in holders:
            content = node.hold(DATA)
        fetcher.transport.set_rates(None, 20.0 * 2**10)
        path = await fetcher.fetch(content)
        assert path.read_bytes() == DATA and now() > 2 * 300
        assert fetcher.blamed == []

    virtual(program)


def test_a_holder_that_drips_is_given_up_and_not_blamed(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2).start()
        holder, fetcher = swarm.nodes
        content = holder.hold(data_of(2**20))
        holder.transport.set_rates(1.0 * 2**10, None)
        with pytest.raises(Unreachable, match="piece 0 comes too slowly"):
            await fetcher.fetch(content)
        assert fetcher.blamed == [] and now() < 5 * STALLED_S

    virtual(program)


def test_a_peer_that_takes_the_only_piece_again_and_again_delays_nobody(memory_path: Path):

    async def program():
        swarm = await Swarm(memory_path, 3, up=8.0 * MIB).start()
        learner, hog, fetcher = swarm.nodes
        learner.is_learner = True
        content = learner.hold(data_of(PIECE_BYTES))
        body = codec.encode(PieceRequest(content.content_hash, (0,), 4096))

        async def take_slowly() -> None:
            while True:
                items = hog.transport.stream(learner.peer, PIECES, body, item_timeout_s=99.0, max_bytes=2**40)
                began = now()
                async with closing(items):
                    async for _ in items:
                        await asyncio.sleep(1.0)
                        if now() - began > 9.0:
                            break

        hogging = asyncio.create_task(take_slowly())
        await asyncio.sleep(1.0)
        path = await fetcher.fetch(content, [learner.peer, hog.peer])
        assert path.stat().st_size == PIECE_BYTES and now() < 20.0
        hogging.cancel()
        await asyncio.gather(hogging, return_exceptions=True)

    virtual(program)


def test_a_small_content_comes_from_its_giver_without_a_question(memory_path: Path):
    """Eight peers want it at once, while the giver still waits for it."""

    async def program():
        swarm = await Swarm(memory_path, 10).start()
        holder, giver, *others = swarm.nodes
        content = holder.hold(data_of(SMALL_BYTES))
        await asyncio.gather(
            giver.fetch(content, first_peer=holder.peer),
            *(node.fetch(content, first_peer=giver.peer) for node in others),
        )
        assert [dict(node.inner.num_calls) for node in others] == [{PIECES: 1}] * 8

    virtual(program)


@pytest.mark.parametrize(("fault", "max_s"), [("lacks it", 0.2), ("lies", 0.2), ("is gone", 0.2), ("is silent", 2.5)])
def test_others_are_asked_when_the_giver_fails(memory_path: Path, fault: str, max_s: float):
    async def program():
        swarm = await Swarm(memory_path, 3).start()
        (holder, giver, fetcher), data = swarm.nodes, data_of(1000)
        content = holder.hold(data)
        if fault == "lies":
            giver.hold(data)
            giver.served.spoil = lambda item: item[::-1] if len(item) == len(data) else item
        if fault == "is gone":
            swarm.network.crash(giver.peer)
        if fault == "is silent":
            swarm.network.partition([giver.peer], [fetcher.peer])
        began = now()
        assert (await fetcher.fetch(content, first_peer=giver.peer)).read_bytes() == data
        assert now() - began < max_s

    virtual(program)
