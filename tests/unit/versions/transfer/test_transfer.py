"""Downloads from several holders over the in-process network, honest and hostile."""

import asyncio
import os
import tempfile
from pathlib import Path

import msgspec
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from p2prl.errors import BadRecord, PeerError, StoreError, Unreachable
from p2prl.records import PIECE_BYTES
from p2prl.runtime import codec
from p2prl.versions.transfer.messages import HAVE, PIECES, HaveReply, HaveRequest, PieceRequest, from_bits, to_bits
from p2prl.versions.transfer.partial import content_path, part_bytes, unfinished_downloads
from tests.unit.versions.transfer.transfers import MIB, Swarm, content_of, data_of, now, virtual

DATA = data_of(10 * PIECE_BYTES - 77)
SMALL = data_of(3 * PIECE_BYTES + 1)
UP = 8.0 * MIB


def test_all_holders_share_the_work(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 5, up=UP).start()
        holders, fetcher = swarm.nodes[:4], swarm.nodes[4]
        for node in holders:
            content = node.hold(DATA)
        began = now()
        path = await fetcher.fetch(content)
        assert path == content_path(fetcher.folder, content.content_hash) and path.read_bytes() == DATA
        assert now() - began < 1.5 * len(DATA) / (4 * UP)
        assert all(node.given_bytes > 4 * MIB for node in holders)
        assert sum(node.given_bytes for node in holders) < len(DATA) + 2 * PIECE_BYTES
        assert unfinished_downloads(fetcher.folder) == [] and fetcher.server.partials == {}
        again = now()
        assert await fetcher.fetch(content) == path and now() == again, "what is here is not downloaded"

    virtual(program)


def test_holders_of_parts_make_the_whole_together(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 4, up=UP).start()
        swarm.nodes[0].holds_part(DATA, (0, 1, 2, 3))
        swarm.nodes[1].holds_part(DATA, (3, 4, 5, 6, 7))
        swarm.nodes[2].holds_part(DATA, (8, 9, 0))
        path = await swarm.nodes[3].fetch(content_of(DATA))
        assert path.read_bytes() == DATA

    virtual(program)


def test_a_holder_of_wrong_pieces_is_blamed_and_used_no_more(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 4, up=UP).start()
        *holders, fetcher = swarm.nodes
        for node in holders:
            content = node.hold(DATA)
        bad = holders[1]
        bad.served.spoil = lambda item: bytes(len(item)) if len(item) > 2000 else item
        path = await fetcher.fetch(content)
        assert path.read_bytes() == DATA
        assert {error.peer for error in fetcher.blamed} == {bad.peer}
        assert len(fetcher.blamed) <= 2 and isinstance(fetcher.blamed[0], BadRecord)

    virtual(program)


def test_a_holder_of_wrong_pieces_is_not_used_in_the_next_attempt(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2, up=UP).start()
        bad, fetcher = swarm.nodes
        content = bad.hold(DATA)
        bad.served.spoil = lambda item: bytes(len(item)) if len(item) > 2000 else item
        with pytest.raises(PeerError):
            await fetcher.fetch(content)
        given = bad.given_bytes
        with pytest.raises(PeerError):
            await fetcher.fetch(content)
        assert bad.given_bytes == given

    virtual(program)


def test_holders_that_die_freeze_or_slow_down_delay_little(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 6, up=UP).start()
        *holders, fetcher = swarm.nodes
        for node in holders:
            content = node.hold(DATA)
        fetching = asyncio.create_task(fetcher.fetch(content))
        began = now()
        await asyncio.sleep(0.5)
        swarm.network.crash(holders[0].peer)
        swarm.network.partition([holders[1].peer], [fetcher.peer])  # frozen: answers nothing
        holders[2].transport.set_rates(64.0 * 2**10, None)
        path = await fetching
        assert path.read_bytes() == DATA
        alone = len(DATA) / (2 * UP)
        assert now() - began < 2.0 * alone + 3.0, "nobody waited for a timeout of ten seconds"
        assert fetcher.blamed == [], "none of that breaks a rule"

    virtual(program)


def test_the_next_attempt_downloads_only_what_is_missing(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 3, up=UP).start()
        first, second, fetcher = swarm.nodes
        content = first.hold(DATA)
        second.hold(DATA)
        fetching = asyncio.create_task(fetcher.fetch(content, [first.peer]))
        await asyncio.sleep(2.5)
        swarm.network.crash(first.peer)
        with pytest.raises(PeerError):
            await fetching
        num_verified = part_bytes(fetcher.folder, content.content_hash) // PIECE_BYTES
        assert num_verified >= 3
        await fetcher.fetch(content, [second.peer])
        missing = len(DATA) - num_verified * PIECE_BYTES
        assert second.given_bytes <= missing + 2**16, "verified pieces are not downloaded again"

    virtual(program)


def test_a_cancelled_download_goes_on_later(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2, up=UP).start()
        holder, fetcher = swarm.nodes
        content = holder.hold(DATA)
        for _ in range(10):
            fetching = asyncio.create_task(fetcher.fetch(content))
            await asyncio.sleep(1.1)
            if fetching.done():
                break
            fetching.cancel()
            with pytest.raises(asyncio.CancelledError):
                await fetching
            assert fetcher.server.partials == {}
        assert (await fetcher.fetch(content)).read_bytes() == DATA
        assert holder.given_bytes < 2.5 * len(DATA)

    virtual(program)


def test_a_download_that_nobody_serves_fails_soon(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 3).start()
        began = now()
        with pytest.raises(Unreachable):
            await swarm.nodes[0].fetch(content_of(SMALL))
        assert now() - began < 12.0, "they may still get it"
        swarm.network.crash(swarm.nodes[1].peer)
        swarm.network.crash(swarm.nodes[2].peer)
        began = now()
        with pytest.raises(Unreachable):
            await swarm.nodes[0].fetch(content_of(SMALL))
        assert now() - began < 1.0, "nobody is there"

    virtual(program)


@pytest.mark.parametrize("num_bytes", [0, -1, PIECE_BYTES * 2, PIECE_BYTES * 4 + 5])
def test_a_content_of_wrong_size_is_refused_before_the_download(memory_path: Path, num_bytes: int):
    async def program():
        swarm = await Swarm(memory_path, 2).start()
        content = msgspec.structs.replace(swarm.nodes[0].hold(SMALL), content_bytes=num_bytes)
        with pytest.raises(BadRecord):
            await swarm.nodes[1].fetch(content)
        assert not swarm.nodes[1].folder.exists()

    virtual(program)


def test_a_false_list_of_pieces_does_not_touch_the_partial_file(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2).start()
        holder, fetcher = swarm.nodes
        honest = holder.hold(DATA)
        fetcher.holds_part(DATA, (0, 1))
        del fetcher.server.partials[honest.content_hash]
        for lie in ({"content_bytes": 1, "pieces": (bytes(32),)}, {"pieces": tuple(bytes(32) for _ in honest.pieces)}):
            with pytest.raises(BadRecord):
                await fetcher.fetch(msgspec.structs.replace(honest, **lie))
        assert part_bytes(fetcher.folder, honest.content_hash) == 2 * PIECE_BYTES
        assert (await fetcher.fetch(honest)).read_bytes() == DATA and holder.given_bytes < len(DATA) - PIECE_BYTES

    virtual(program)


def test_a_full_disk_gives_a_clear_error(memory_path: Path, monkeypatch: pytest.MonkeyPatch):
    def full(*_: object) -> int:
        raise OSError(28, "No space left on device")

    async def program():
        swarm = await Swarm(memory_path, 2).start()
        holder, fetcher = swarm.nodes
        content = holder.hold(SMALL)
        with monkeypatch.context() as patch:
            patch.setattr(os, "pwrite", full)
            with pytest.raises(StoreError, match="free some space"):
                await fetcher.fetch(content)
        assert (await fetcher.fetch(content)).read_bytes() == SMALL

    virtual(program)


@given(attack=st.sampled_from(["cut", "long", "garbage", "empty", "other piece"]), at=st.integers(0, 40))
@settings(max_examples=25, deadline=None, suppress_health_check=[HealthCheck.function_scoped_fixture])
def test_a_hostile_holder_costs_only_its_own_streams(memory_path: Path, attack: str, at: int):
    folder, data = Path(tempfile.mkdtemp(dir=memory_path)), SMALL[: PIECE_BYTES + 1]

    async def program():
        swarm = await Swarm(folder, 3, up=UP).start()
        good, bad, fetcher = swarm.nodes
        content = good.hold(data)
        bad.hold(data)
        count = 0

        def spoil(item: bytes) -> bytes:
            nonlocal count
            count += 1
            if count <= at:
                return item
            if attack == "cut":
                raise Unreachable("no more")
            return {"long": item + b"x", "garbage": b"\xff" * len(item), "empty": item[:1], "other piece": item[::-1]}[
                attack
            ]

        bad.served.spoil = spoil
        assert (await fetcher.fetch(content)).read_bytes() == data
        assert {error.peer for error in fetcher.blamed} <= {bad.peer}

    virtual(program)


def test_a_partial_download_is_served_to_others(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 3, up=4.0 * MIB).start()
        source, middle, last = swarm.nodes
        content = source.hold(SMALL)
        first = asyncio.create_task(middle.fetch(content, [source.peer]))
        second = asyncio.create_task(last.fetch(content, [middle.peer]))
        for fetching in (first, second):
            assert (await fetching).read_bytes() == SMALL
        assert middle.given_to(last.peer) >= len(SMALL)

    virtual(program)


def test_requests_are_bounded(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2).start()
        holder, asker = swarm.nodes
        content = holder.hold(SMALL)

        async def pull(indexes: tuple[int, ...], content_hash: bytes = content.content_hash) -> int:
            body = codec.encode(PieceRequest(content_hash, indexes, 2**40))
            items = asker.transport.stream(holder.peer, PIECES, body, max_bytes=2**40)
            return sum([len(item) async for item in items])

        assert await pull((3, 3, 3)) < 100, "each piece once"
        for indexes in ((4,), (0, 2**53), tuple(range(65)), ()):
            with pytest.raises(PeerError):
                await pull(indexes)
        with pytest.raises(PeerError):
            await pull((0,), bytes(32))
        with pytest.raises(PeerError):
            await asker.transport.call(holder.peer, HAVE, b"\xc1")
        reply = await asker.transport.call(holder.peer, HAVE, codec.encode(HaveRequest(bytes(32))))
        assert codec.decode(reply, HaveReply).bits == b""

    virtual(program)


def test_a_content_is_downloaded_once_at_a_time(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 2, up=UP).start()
        holder, fetcher = swarm.nodes
        content = holder.hold(SMALL)
        both = await asyncio.gather(fetcher.fetch(content), fetcher.fetch(content), return_exceptions=True)
        assert isinstance(both[1], ValueError) and isinstance(both[0], Path)
        assert unfinished_downloads(fetcher.folder) == [] and fetcher.surroundings.running == {}

    virtual(program)


def test_a_small_content_costs_few_questions(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 13).start()
        *holders, fetcher = swarm.nodes
        contents = [node.hold(SMALL[:3000]) for node in holders]
        await fetcher.fetch(contents[0])
        traffic = fetcher.transport.traffic()
        assert traffic.sent["have"] + traffic.received["have"] <= 100

    virtual(program)


def test_a_peer_that_fetches_a_content_answers_when_it_has_some(memory_path: Path):
    """So that a version goes down a tree of nodes without many questions."""

    async def program():
        swarm = await Swarm(memory_path, 3, up=UP).start()
        holder, between, last = swarm.nodes
        content = holder.hold(SMALL)
        first = asyncio.create_task(between.fetch(content))
        while content.content_hash not in between.server.partials:  # noqa: ASYNC110  # virtual time
            await asyncio.sleep(0.01)
        body = codec.encode(HaveRequest(content.content_hash))
        reply = codec.decode(await last.transport.call(between.peer, HAVE, body), HaveReply)
        assert from_bits(reply.bits, len(content.pieces))
        await first

    virtual(program)


def test_progress_is_reported(memory_path: Path):
    async def program():
        swarm = await Swarm(memory_path, 3, up=UP / 2).start()
        *holders, fetcher = swarm.nodes
        contents = [node.hold(DATA) for node in holders]
        fetching = asyncio.create_task(fetcher.fetch(contents[0]))
        await asyncio.sleep(3.5)
        progress = fetcher.surroundings.running[contents[0].content_hash]
        assert (progress.of_bytes, progress.num_peers) == (len(DATA), 2)
        assert progress.num_bytes == fetcher.server.partials[contents[0].content_hash].num_bytes > 0
        assert abs(progress.bytes_per_s - UP) < 0.1 * UP
        await fetching
        assert fetcher.surroundings.running == {}

    virtual(program)


@given(st.sets(st.integers(0, 99)), st.integers(1, 100))
def test_bitmaps_round_trip(indexes: set[int], num_pieces: int):
    some = {index for index in indexes if index < num_pieces}
    assert from_bits(to_bits(some, num_pieces), num_pieces) == some


@given(st.binary(max_size=40), st.integers(1, 100))
def test_any_bitmap_names_only_pieces_of_the_content(bits: bytes, num_pieces: int):
    assert from_bits(bits, num_pieces) <= set(range(num_pieces))
