"""Caps, shares, quotas and counts over the in-process network, under virtual time."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any

import pytest

from p2prl.errors import BadRecord, PeerError
from p2prl.network.limits import BURST_S, MAX_WAIT_S, REQUESTS_PER_S
from p2prl.network.metered_transport import MeteredTransport
from p2prl.network.transport import MAX_ITEM_BYTES, Traffic
from p2prl.runtime.clock import LoopClock
from p2prl.telemetry.events import EventBuffer
from p2prl.telemetry.node_log import NodeLog
from tests.sim.event_loop import VirtualLoop
from tests.sim.memory_transport import Conditions, MemoryNetwork

QUICK = Conditions(latency_s=0.001, jitter_s=0.0)
MAX_AT_ONCE = int(REQUESTS_PER_S * (BURST_S + MAX_WAIT_S))


def virtual(program: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        return runner.run(program())


async def swarm(*names: str, **options: Any) -> list[MeteredTransport]:
    network, clock = MemoryNetwork(1, QUICK), LoopClock()
    nodes = [MeteredTransport(network.transport(name), clock, is_new=lambda peer: False, **options) for name in names]
    for node in nodes:
        await node.start()
        await node.join(nodes[0].addresses())
    return nodes


async def echo(peer: str, body: bytes) -> bytes:
    return body


async def megabytes(peer: str, body: bytes) -> AsyncIterator[bytes]:
    for _ in range(body[0]):
        yield bytes(10**6)


async def drain(node: MeteredTransport, peer: str, number: int) -> int:
    return sum([len(item) async for item in node.stream(peer, "load", bytes([number]), max_bytes=2**30)])


def now() -> float:
    return asyncio.get_running_loop().time()


def test_a_rate_limit_counts_against_the_caller_and_not_against_the_server():
    async def program():
        server, caller = await swarm("server", "caller")
        server.serve("echo", echo)
        log = NodeLog(LoopClock(), EventBuffer(), lambda level, event, values: None)
        server.on_fault = lambda peer, error: log.blame(error, peer)
        calls = (caller.call("server", "echo", b"x", timeout_s=60.0) for _ in range(2 * MAX_AT_ONCE))
        refusals = [reply for reply in await asyncio.gather(*calls, return_exceptions=True) if reply != b"x"]
        for error in refusals:
            log.blame(error, "server")
        assert log.faults.of("caller") == len(refusals) > 0
        assert log.faults.of("server") == 0

    virtual(program)


def test_a_peer_that_asks_too_often_is_refused_and_reported_and_others_are_served():
    async def program():
        a, b, c = await swarm("a", "b", "c")
        a.serve("echo", echo)
        faults: list[tuple[str, str]] = []
        a.on_fault = lambda peer, error: faults.append((peer, error.code))

        async def ask() -> bool:
            try:
                return await b.call("a", "echo", b"x", timeout_s=60.0) == b"x"
            except PeerError:
                return False

        answered = sum(await asyncio.gather(*(ask() for _ in range(2 * MAX_AT_ONCE))))
        assert MAX_AT_ONCE <= answered < 1.1 * MAX_AT_ONCE
        assert faults == [("b", "over_quota")] * (2 * MAX_AT_ONCE - answered)
        assert await c.call("a", "echo", b"y") == b"y"
        await asyncio.sleep(MAX_WAIT_S)
        assert await b.call("a", "echo", b"again") == b"again"

    virtual(program)


def test_peers_with_the_same_key_share_their_limits():
    async def program():
        a, *others = await swarm("a", "b1", "b2", "c", limit_key=lambda peer: peer[0])
        heard: list[str] = []
        a.subscribe("news", lambda publisher, data: heard.append(publisher))
        for _ in range(MAX_AT_ONCE):
            for node in others:
                await node.publish("news", b"")
        await asyncio.sleep(1.0)
        assert len(heard) == 2 * MAX_AT_ONCE and heard.count("c") == MAX_AT_ONCE

    virtual(program)


async def small(peer: str, body: bytes) -> AsyncIterator[bytes]:
    for _ in range(body[0] * 10):
        yield bytes(10**5)


class Moved:
    """The time and length of each item that arrived."""

    def __init__(self) -> None:
        self.items: list[tuple[float, int]] = []

    async def drain(self, node: MeteredTransport, peer: str, number: int) -> None:
        async for item in node.stream(peer, "load", bytes([number]), max_bytes=2**30):
            self.items.append((now(), len(item)))

    def between(self, start: float, end: float) -> int:
        return sum(num_bytes for at, num_bytes in self.items if start <= at < end)

    def windows(self, seconds: float) -> list[int]:
        """Bytes in windows that begin at an item and end before the last one."""
        starts = [at for at, _ in self.items if at + seconds <= self.items[-1][0]]
        return [self.between(start, start + seconds) for start in starts[:: max(1, len(starts) // 100)]]


@pytest.mark.parametrize("side", ["up", "down"])
@pytest.mark.parametrize("num_streams", [1, 6])
def test_any_five_seconds_are_within_5_percent_of_the_cap(side: str, num_streams: int):
    async def program():
        a, b = await swarm("a", "b", **{side: 10.0e6})
        a.serve_stream("load", small)
        moved = Moved()
        await asyncio.gather(*(moved.drain(b, "a", 150 // num_streams) for _ in range(num_streams)))
        windows = moved.windows(5.0)
        assert len(windows) > 50
        assert min(windows) >= 0.95 * 50e6 and max(windows) <= 1.05 * 50e6

    virtual(program)


@pytest.mark.parametrize("side", ["up", "down"])
def test_a_cap_is_changed_while_streams_run(side: str):
    async def program():
        a, b = await swarm("a", "b", **{side: 10.0e6})
        a.serve_stream("load", small)
        moved = Moved()
        draining = asyncio.gather(*(moved.drain(b, "a", 100) for _ in range(2)))
        limited = a if side == "up" else b
        began = now()
        await asyncio.sleep(5.0)
        limited.set_rates(*((2.0e6, None) if side == "up" else (None, 2.0e6)))
        await asyncio.sleep(5.0)
        limited.set_rates(None, None)
        await draining
        assert moved.between(began, began + 5.0) == pytest.approx(50e6, rel=0.05)
        assert moved.between(began + 5.0, began + 10.0) == pytest.approx(10e6, rel=0.05)
        assert now() - began < 15.0, "without a cap the rest takes no time"

    virtual(program)


@pytest.mark.parametrize("num_streams", [1, 4, 8])
def test_two_peers_that_pull_under_a_cap_get_equal_shares(num_streams: int):
    async def program():
        a, one, many = await swarm("a", "one", "many", up=10.0e6)
        a.serve_stream("load", small)
        of_one, of_many = Moved(), Moved()
        streams = [of_one.drain(one, "a", 200), *(of_many.drain(many, "a", 200) for _ in range(num_streams))]
        pulling = [asyncio.create_task(stream) for stream in streams]
        began = now()
        await asyncio.sleep(10.0)
        for task in pulling:
            task.cancel()
        await asyncio.wait(pulling)
        mine, theirs = of_one.between(began, now()), of_many.between(began, now())
        assert mine + theirs > 9.5e7 and 0.45 <= mine / (mine + theirs) <= 0.55

    virtual(program)


def test_the_uplink_is_measured_where_peers_take_what_they_get_over_the_internet():
    async def program():
        a, near = await swarm("a", "near", down=2.0e6)
        a.serve_stream("load", small)
        await drain(near, "a", 10)
        assert a.uplink == 0, "the local network is no measure of it"
        a.network = lambda peer: "8.8.8.0/24"
        await drain(near, "a", 10)
        assert a.uplink == pytest.approx(2.0e6, rel=0.05)
        a.set_rates(1.0e6, None)
        assert a.uplink == 10**6, "no more than the user allows"

    virtual(program)


def test_short_items_get_no_smaller_share():
    async def first_items(peer, body):
        while True:
            yield bytes(32 * 2**10)

    async def program():
        a, one, other = await swarm("a", "one", "other", up=3.0e6)
        a.serve_stream("load", first_items)
        a.serve_stream("long", megabytes)
        short = Moved()
        pulling = asyncio.create_task(short.drain(one, "a", 200))
        long = sum([len(item) async for item in other.stream("a", "long", b"\x0a", max_bytes=2**30)])
        assert short.between(0.0, now()) == pytest.approx(long, rel=0.1)
        pulling.cancel()
        await asyncio.wait([pulling])

    virtual(program)


def test_long_items_get_no_larger_share():
    async def program():
        a, one, other = await swarm("a", "one", "other", up=1.0e6)
        a.serve_stream("load", small)
        a.serve_stream("long", megabytes)
        short, long = Moved(), 0
        pulling = asyncio.create_task(short.drain(one, "a", 200))
        async for item in other.stream("a", "long", b"\x0a", max_bytes=2**30):
            long += len(item)
        assert short.between(0.0, now()) == pytest.approx(long, rel=0.1)
        pulling.cancel()
        await asyncio.wait([pulling])

    virtual(program)


def test_a_peer_that_takes_its_items_slowly_holds_up_no_other():
    async def program():
        a, quick, slow = await swarm("a", "quick", "slow", up=10.0e6)
        a.serve_stream("load", small)

        async def crawl() -> None:
            async for _ in slow.stream("a", "load", b"\xff", max_bytes=2**30):
                await asyncio.sleep(5.0)

        crawling = [asyncio.create_task(crawl()) for _ in range(4)]
        began = now()
        assert await drain(quick, "a", 100) == 10**8
        assert now() - began < 10.5
        for task in crawling:
            task.cancel()
        await asyncio.wait(crawling)

    virtual(program)


def test_a_peer_that_leaves_streams_at_once_uses_up_no_cap():
    async def program():
        a, honest, leaver = await swarm("a", "honest", "leaver", up=1.0e6)
        a.serve_stream("load", small)

        async def leave() -> None:
            while True:
                with contextlib.suppress(PeerError, TimeoutError):
                    await asyncio.wait_for(drain(leaver, "a", 200), 0.02)

        leaving = asyncio.create_task(leave())
        began = now()
        await drain(honest, "a", 10)
        assert now() - began < 15.0
        leaving.cancel()
        await asyncio.wait([leaving])

    virtual(program)


def test_small_calls_wait_for_no_cap():
    async def program():
        a, b = await swarm("a", "b", up=1.0e6, down=1.0e6)
        for node in (a, b):
            node.serve("echo", echo)
            node.serve_stream("load", small)
        pulls = [asyncio.create_task(drain(b, "a", 20)) for _ in range(4)]
        await asyncio.sleep(3.0)
        for _ in range(20):
            began = now()
            await b.call("a", "echo", b"alive?")
            assert now() - began < 0.01
        for pull in pulls:
            pull.cancel()
        await asyncio.wait(pulls)

    virtual(program)


def test_items_are_short_under_a_cap():
    async def program():
        (a,) = await swarm("a")
        assert a.up_item_bytes() == a.down_item_bytes() == MAX_ITEM_BYTES
        a.set_rates(1.0e6, 1.0e6)
        assert (a.up_item_bytes(), a.down_item_bytes()) == (50_000, 20_000)
        a.set_rates(1.0e3, 1.0e3)
        assert a.up_item_bytes() == a.down_item_bytes() == 4096, "not shorter than is worth sending"

    virtual(program)


def test_gossip_of_a_flooding_publisher_is_dropped():
    async def program():
        a, b = await swarm("a", "b")
        heard: list[bytes] = []
        faults: list[str] = []
        a.on_fault = lambda peer, error: faults.append(error.code)
        a.subscribe("news", lambda publisher, data: heard.append(data))
        for _ in range(2 * MAX_AT_ONCE):
            await b.publish("news", b"")
        await asyncio.sleep(1.0)
        assert len(heard) == MAX_AT_ONCE
        assert faults == ["over_quota"] * MAX_AT_ONCE

    virtual(program)


def test_a_message_reaches_every_handler_of_its_topic_and_counts_once():
    async def program():
        a, b = await swarm("a", "b")
        heard: list[bytes] = []
        faults: list[str] = []

        def refuse(publisher: str, data: bytes) -> None:
            raise BadRecord("garbage")

        a.on_fault = lambda peer, error: faults.append(f"{peer}: {error}")
        a.subscribe("news", refuse)
        a.subscribe("news", lambda publisher, data: heard.append(data))
        await b.publish("news", b"12345")
        await asyncio.sleep(1.0)
        assert (heard, faults, a.with_peer("b").received_bytes) == ([b"12345"], ["b: garbage"], 5)

    virtual(program)


def test_bytes_are_counted_on_both_sides_by_peer_and_by_method():
    async def program():
        a, b = await swarm("a", "b")
        a.serve("echo", echo)
        a.serve_stream("load", megabytes)
        await b.call("a", "echo", b"12345")
        await drain(b, "a", 3)
        here, there = a.with_peer("b"), b.with_peer("a")
        assert (here.sent_bytes, here.received_bytes) == (5 + 3 * 10**6, 6)
        assert (there.sent_bytes, there.received_bytes) == (6, 5 + 3 * 10**6)
        assert a.traffic() == Traffic({"echo": 5, "load": 3 * 10**6}, {"echo": 5, "load": 1})

    virtual(program)
