"""Starts, stops and deaths of p2pd."""

# hivemind has no types: its attributes begin as None and its protobuf modules are made at import.
# pyright: reportAttributeAccessIssue=false, reportOptionalMemberAccess=false

import asyncio
import os
import signal
import socket
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import psutil
import pytest

from p2prl.errors import PreflightFailed, Truncated, Unreachable
from p2prl.network.libp2p.transport import Libp2pTransport
from p2prl.runtime.identity import Identity

Maker = Callable[..., Awaitable[Libp2pTransport]]
PATIENCE_S = 30.0  # for a busy machine


def kill(transport: Libp2pTransport) -> int:
    pid = transport._require_session().pid
    os.kill(pid, signal.SIGKILL)
    return pid


async def echo(peer: str, body: bytes) -> bytes:
    return peer.encode() + b"|" + body


async def test_a_stream_of_a_peer_that_dies_is_told_from_a_whole_one(make: Maker) -> None:
    async def endless(peer: str, body: bytes) -> AsyncIterator[bytes]:
        while True:
            yield b"item"
            await asyncio.sleep(0.01)

    server = await make()
    server.serve_stream("endless", endless)
    client = await make(server)
    items = client.stream(server.peer_id, "endless", b"", max_bytes=2**20)
    assert await anext(items) == b"item"
    kill(server)
    with pytest.raises((Truncated, Unreachable)):
        async for _ in items:
            pass


@pytest.mark.slow
async def test_a_dead_p2pd_comes_back_with_everything(make: Maker) -> None:
    server = await make()
    server.serve("echo", echo)
    client = await make(server)
    states: list[bool] = []
    back, heard = asyncio.Event(), asyncio.Event()

    def note(is_up: bool) -> None:
        states.append(is_up)
        if is_up:
            back.set()

    client.on_state(note)
    client.subscribe("news", lambda peer, data: heard.set())
    client.serve("echo", echo)
    old_address = client.addresses()
    assert await client.put("k", b"v", ttl_s=60)
    pid = kill(client)
    await asyncio.wait_for(back.wait(), PATIENCE_S)
    assert states == [False, True]
    assert client.addresses() == old_address
    assert (await client.call(server.peer_id, "echo", b"1")).endswith(b"|1")
    assert (await server.call(client.peer_id, "echo", b"2")).endswith(b"|2")
    assert (await client.get("k")) == {client.peer_id: b"v"}
    async with asyncio.timeout(PATIENCE_S):
        while not heard.is_set():
            await server.publish("news", b"x")
            await asyncio.sleep(0.1)
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE


async def test_a_pending_call_fails_at_once_when_our_p2pd_dies(make: Maker) -> None:
    started = asyncio.Event()

    async def slow(peer: str, body: bytes) -> bytes:
        started.set()
        await asyncio.Event().wait()
        return b""

    server = await make()
    server.serve("slow", slow)
    client = await make(server)
    call = asyncio.create_task(client.call(server.peer_id, "slow", b"", timeout_s=600))
    await asyncio.wait_for(started.wait(), PATIENCE_S)
    kill(client)
    with pytest.raises(Unreachable):
        await asyncio.wait_for(call, PATIENCE_S)


async def test_a_taken_port_or_another_key_fails_before_the_start(make: Maker, tmp_path: Path) -> None:
    file = tmp_path / "own.key"
    identity = Identity.create(file)
    with socket.socket() as taken:
        taken.bind(("127.0.0.1", 0))
        taken.listen()
        transport = Libp2pTransport(identity, file, host="127.0.0.1", port=taken.getsockname()[1], prefix="00")
        with pytest.raises(PreflightFailed, match="can't listen"):
            await transport.start()
    other = Libp2pTransport(Identity.from_seed(bytes(32)), file, host="127.0.0.1", prefix="00")
    with pytest.raises(PreflightFailed, match="another key"):
        await other.start()
    await transport.stop()


async def test_stopping_leaves_nothing(make: Maker) -> None:
    transport = await make()
    session = transport._require_session()
    pid = session.pid
    sockets = [Path(maddr["unix"]) for maddr in (session.p2p._daemon_listen_maddr, session.p2p._client_listen_maddr)]
    assert all(path.exists() for path in sockets)
    os.kill(pid, signal.SIGSTOP)  # a frozen p2pd too
    await asyncio.wait_for(transport.stop(), PATIENCE_S)
    await transport.stop()
    assert not psutil.pid_exists(pid) or psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    assert not any(path.exists() for path in sockets)


async def test_while_the_node_stops_a_dead_p2pd_is_not_restarted(make: Maker, caplog: pytest.LogCaptureFixture) -> None:
    transport = await make()
    down, states = asyncio.Event(), list[bool]()

    def note(is_up: bool) -> None:
        states.append(is_up)
        down.set()

    transport.on_state(note)
    transport.stops_while(lambda: True)
    kill(transport)
    await asyncio.wait_for(down.wait(), PATIENCE_S)
    supervising, *_ = transport._tasks
    await asyncio.wait_for(asyncio.wait([supervising]), PATIENCE_S)  # it would wait for the next p2pd
    assert states == [False] and not caplog.records
    with pytest.raises(Unreachable, match="our own network is down"):
        await transport.call(transport.peer_id, "echo", b"", timeout_s=1)
