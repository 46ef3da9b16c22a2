"""Calls, streams, gossip and directory between real p2pd processes on loopback."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from p2prl.errors import BadRecord, PeerError, TooLarge, Unreachable
from p2prl.network.libp2p import rpc
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.network.transport import MAX_CALL_BYTES, MAX_ITEM_BYTES, MAX_TOPIC_BYTES
from p2prl.runtime.identity import Identity
from tests.unit.network.libp2p.conftest import transports

pytestmark = [
    pytest.mark.asyncio(loop_scope="module"),
]
Nodes = list[Libp2pTransport]


async def echo(peer: str, body: bytes) -> bytes:
    return peer.encode() + b"|" + body


async def test_a_handler_knows_its_true_caller(nodes: Nodes) -> None:
    server, client, _ = nodes
    server.serve("x/echo", echo)
    assert await client.call(server.peer_id, "x/echo", b"hi") == client.peer_id.encode() + b"|hi"
    assert server.peer_id in await client.peers() and client.network(server.peer_id) == "lan"
    assert not client.is_relayed(server.peer_id)


@pytest.mark.slow
async def test_a_call_that_fails_says_why(nodes: Nodes) -> None:
    async def broken(peer: str, body: bytes) -> bytes:
        raise KeyError("secret")

    async def refusing(peer: str, body: bytes) -> bytes:
        raise BadRecord("no such thing")

    async def long(peer: str, body: bytes) -> bytes:
        return bytes(MAX_CALL_BYTES + 1)

    async def slow(peer: str, body: bytes) -> bytes:
        await asyncio.Event().wait()
        return b""

    server, client, _ = nodes
    for method, handler in {"broken": broken, "refusing": refusing, "long": long, "slow": slow}.items():
        server.serve(method, handler)
    with pytest.raises(PeerError, match="KeyError") as failed:
        await client.call(server.peer_id, "broken", b"")
    assert failed.value.code == "handler_failed"
    assert "secret" not in str(failed.value)
    with pytest.raises(BadRecord, match="no such thing") as refused:
        await client.call(server.peer_id, "refusing", b"")
    assert refused.value.peer == server.peer_id
    with pytest.raises(TooLarge):
        await client.call(server.peer_id, "long", b"")
    with pytest.raises(TooLarge):
        await client.call(server.peer_id, "refusing", bytes(MAX_CALL_BYTES + 1))
    with pytest.raises(Unreachable):
        await client.call(server.peer_id, "slow", b"", timeout_s=0.2)
    with pytest.raises(PeerError) as unknown:
        await client.call(server.peer_id, "nothing", b"")
    assert unknown.value.code == "unknown_method"
    with pytest.raises(Unreachable):
        await client.call("nonsense0", "x", b"")
    with pytest.raises(Unreachable):
        await client.call(Identity.from_seed(bytes(32)).peer_id, "x", b"", timeout_s=2)


async def test_streams_arrive_whole_or_fail(nodes: Nodes) -> None:
    async def numbers(peer: str, body: bytes) -> AsyncIterator[bytes]:
        for index in range(int(body)):
            yield bytes([index]) * 100_000

    async def oversize(peer: str, body: bytes) -> AsyncIterator[bytes]:
        yield b"first"
        yield bytes(MAX_ITEM_BYTES + 1)

    async def broken(peer: str, body: bytes) -> AsyncIterator[bytes]:
        yield b"first"
        raise BadRecord("gone")

    server, client, _ = nodes
    server.serve_stream("numbers", numbers)
    server.serve_stream("oversize", oversize)
    server.serve_stream("broken", broken)

    async def read(method: str, body: bytes, max_bytes: int = 2**30) -> list[bytes]:
        return [item async for item in client.stream(server.peer_id, method, body, max_bytes=max_bytes)]

    assert [item[0] for item in await read("numbers", b"20")] == list(range(20))
    assert await read("numbers", b"0") == []
    with pytest.raises(TooLarge):
        await read("numbers", b"20", max_bytes=1_000_000)
    with pytest.raises(TooLarge):
        await read("oversize", b"")
    with pytest.raises(BadRecord, match="gone"):
        await read("broken", b"")
    with pytest.raises(PeerError) as unknown:
        await read("nothing", b"")
    assert unknown.value.code == "unknown_method"


async def test_a_handler_ends_when_its_caller_leaves(nodes: Nodes) -> None:
    closed = asyncio.Event()

    async def endless(peer: str, body: bytes) -> AsyncIterator[bytes]:
        try:
            yield b"item"
            await asyncio.Event().wait()
        finally:
            closed.set()

    server, client, _ = nodes
    server.serve_stream("endless", endless)
    items = client.stream(server.peer_id, "endless", b"", max_bytes=2**20)
    assert await anext(items) == b"item"
    await items.aclose()
    await asyncio.wait_for(closed.wait(), 30)


async def test_the_caller_closes_a_stream_first(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise p2pd loses the end of about one long stream in a thousand, on a busy machine."""
    read_item = rpc._read_item

    async def read_slowly(reader: asyncio.StreamReader, *args):
        if (item := await read_item(reader, *args)) is None:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(reader.read(1), 0.2)
        return item

    async def one(peer: str, body: bytes) -> AsyncIterator[bytes]:
        yield b"item"

    server, client, _ = nodes
    monkeypatch.setattr(rpc, "_read_item", read_slowly)
    server.serve_stream("one", one)
    assert [item async for item in client.stream(server.peer_id, "one", b"", max_bytes=100)] == [b"item"]


async def test_gossip_reaches_all_others_and_not_its_publisher(nodes: Nodes) -> None:
    got: list[list[tuple[str, bytes]]] = [[] for _ in nodes]
    faults: list[tuple[str, str]] = []
    nodes[0].on_fault(lambda peer, error: faults.append((error.code, peer)))
    arrived = asyncio.Event()
    for node, inbox in zip(nodes, got, strict=True):

        def keep(publisher: str, data: bytes, inbox: list = inbox) -> None:
            inbox.append((publisher, data))
            arrived.set()
            if data == b"bad":
                raise BadRecord("refused")

        node.subscribe("a/news", keep)

    async def until(message: tuple[str, bytes], inboxes: list[list], publish: bytes) -> None:
        async with asyncio.timeout(30):
            while not all(message in inbox for inbox in inboxes):
                await nodes[1].publish("a/news", publish)
                arrived.clear()
                try:
                    await asyncio.wait_for(arrived.wait(), 0.5)  # the mesh forms within gossipsub's heartbeat
                except TimeoutError:
                    continue

    await until((nodes[1].peer_id, b"bad"), [got[0], got[2]], b"bad")
    await until((nodes[1].peer_id, b"good"), [got[0], got[2]], b"good")
    assert got[1] == []
    assert ("bad_record", nodes[1].peer_id) in faults
    with pytest.raises(TooLarge):
        await nodes[0].publish("a/news", bytes(MAX_TOPIC_BYTES + 1))


async def test_the_directory_keeps_one_record_a_peer(nodes: Nodes) -> None:
    first, second, _ = nodes
    assert await first.put("members", b"one", ttl_s=30)
    assert await second.put("members", b"two", ttl_s=30)
    assert await first.put("members", b"one again", ttl_s=40)
    expected = {first.peer_id: b"one again", second.peer_id: b"two"}
    assert await first.get("members") == expected
    assert await second.get("members") == expected
    assert await second.get("nothing") == {}
    with pytest.raises(TooLarge):
        await first.put("members", bytes(5000), ttl_s=30)


async def test_requests_without_a_handler_are_reported_with_their_peer(nodes: Nodes) -> None:
    told: list[tuple[str, str]] = []
    server, caller, _ = nodes
    server.on_fault(lambda peer, error: told.append((peer, error.code)))
    with pytest.raises(PeerError):
        await caller.call(server.peer_id, "nothing", b"")
    with pytest.raises(PeerError):
        async for _ in caller.stream(server.peer_id, "nothing", b"", max_bytes=1):
            pass
    assert told == [(caller.peer_id, "unknown_method")] * 2


async def test_joining_reports_each_address(nodes: Nodes) -> None:
    first, second, _ = nodes
    peer = Identity.from_seed(bytes(32)).peer_id
    live = first.addresses()[0]
    closed, wrong = f"/ip4/127.0.0.1/tcp/1/p2p/{peer}", live.rsplit("/", 1)[0] + "/" + peer
    reports = await second.join([closed, wrong, "junk", second.addresses()[0], live])
    assert [bool(report.error) for report in reports] == [True, True, True, True, False]
    assert reports[-1].peer == first.peer_id


async def test_another_swarm_shares_only_the_handshake(nodes: Nodes, tmp_path: Path) -> None:
    server = nodes[0]
    server.serve("echo", echo)
    server.serve("p2prl/hello", echo)
    assert await server.put("members of one", b"x", ttl_s=30)
    async with transports(tmp_path) as start:
        stranger = await start(server, prefix="cd" * 32)
        with pytest.raises(PeerError):
            await stranger.call(server.peer_id, "echo", b"")
        assert (await stranger.call(server.peer_id, "p2prl/hello", b"hey")).endswith(b"|hey")
        assert await stranger.get("members of one") == {}
