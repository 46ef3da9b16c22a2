"""Buckets, quotas and slots."""

import asyncio
import itertools

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import OverQuota
from p2prl.network.limits import (
    BURST_S,
    MAX_PEERS,
    MAX_WAIT_S,
    REQUESTS_PER_S,
    ConcurrencyLimiter,
    Meter,
    RequestLimiter,
    TokenBucket,
    Uplink,
)
from p2prl.network.transport import Traffic


def test_the_burst_is_free_and_then_the_rate_holds():
    bucket = TokenBucket(100.0, burst_s=1.0)
    assert [bucket.take(100, 0.0), bucket.take(50, 0.0), bucket.take(50, 0.0)] == [0.0, 0.5, 1.0]
    assert bucket.take(100, 3.0) == 0.0


def test_the_rate_changes_at_once_and_debt_stays():
    bucket = TokenBucket(100.0, burst_s=1.0)
    bucket.take(300, 0.0)
    bucket.set_rate(50.0, 1.0)
    assert bucket.take(0, 1.0) == 2.0
    bucket.set_rate(None, 1.0)
    assert bucket.take(10**9, 1.0) == 0.0
    bucket.set_rate(10.0, 2.0)
    assert [bucket.take(10, 2.0), bucket.take(10, 2.0)] == [0.0, 1.0]


def test_an_amount_that_was_not_used_is_given_back():
    bucket = TokenBucket(100.0, burst_s=1.0)
    bucket.take(150, 0.0)
    assert bucket.take(-50, 0.0) == 0.0


def test_the_uplink_is_measured_without_pauses_and_changes_by_doublings():
    uplink, at = Uplink(), 0.0

    def send(rate: int, seconds: int) -> int:
        nonlocal at
        for _ in range(10 * seconds):
            at += 0.1
            uplink.sent(rate // 10, at)
        return uplink.rate

    assert send(10**6, 2) == 0
    at += 60.0
    assert send(10**6, 4) == pytest.approx(10**6, rel=0.05)
    assert send(1_500_000, 8) == pytest.approx(10**6, rel=0.05)
    assert send(5 * 10**6, 8) == pytest.approx(5 * 10**6, rel=0.05)
    assert send(10**5, 8) == pytest.approx(5 * 10**6, rel=0.05)  # a slow receiver
    assert send(10**5, 60) == pytest.approx(10**5, rel=0.05)


@given(st.lists(st.tuples(st.integers(1, 500), st.floats(0, 3)), min_size=1, max_size=50))
def test_a_bucket_never_lets_through_more_than_burst_and_rate(amounts):
    bucket = TokenBucket(100.0, burst_s=1.0)
    now, total, order = 0.0, 0, []
    for amount, pause_s in amounts:
        now += pause_s
        order.append(now + bucket.take(amount, now))
        total += amount
        assert total <= 100.0 + 100.0 * order[-1] + 1e-6
    assert all(one <= next_one + 1e-9 for one, next_one in itertools.pairwise(order))


def test_a_peer_that_asks_too_often_is_delayed_then_refused_and_others_are_not():
    quota = RequestLimiter()
    served, delayed = int(REQUESTS_PER_S * BURST_S), int(REQUESTS_PER_S * MAX_WAIT_S)
    waits = [quota.ask("greedy", 0.0) for _ in range(served + delayed)]
    assert waits[served - 1] == 0.0 < waits[served] < waits[-1] == MAX_WAIT_S
    for _ in range(1000):
        with pytest.raises(OverQuota, match="50 requests a second"):
            quota.ask("greedy", 0.0)
    assert quota.ask("other", 0.0) == 0.0
    assert quota.ask("greedy", MAX_WAIT_S + 1.0) == 0.0, "refused requests cost nothing"


async def test_requests_of_a_peer_wait_for_a_slot_and_too_many_are_refused():
    slots, leave, running = ConcurrencyLimiter(per_peer=2, total=3, waiting=1), asyncio.Event(), []

    async def request(peer: str) -> None:
        async with slots.slot(peer):
            running.append(peer)
            await leave.wait()

    async with asyncio.TaskGroup() as tasks:
        for peer in ("a", "a", "a", "b", "b"):
            tasks.create_task(request(peer))
        await asyncio.sleep(0)
        assert running == ["a", "a", "b"]
        with pytest.raises(OverQuota, match="3 of your requests"):
            await request("a")
        leave.set()
    assert sorted(running) == ["a", "a", "a", "b", "b"]
    await request("a")


def test_bytes_are_counted_by_peer_and_by_method_in_a_bounded_table():
    meter = Meter()
    meter.sent("p2prl/hello", 1, "a")
    meter.received("lease", 2, "a")
    meter.sent("lease", 4)
    assert meter.traffic() == Traffic({"hello": 1, "lease": 4}, {"lease": 2})
    assert (meter.peers["a"].sent_bytes, meter.peers["a"].received_bytes) == (1, 2)
    for number in range(2 * MAX_PEERS):
        meter.sent("lease", 1, f"peer {number}")
    assert len(meter.peers) == MAX_PEERS
