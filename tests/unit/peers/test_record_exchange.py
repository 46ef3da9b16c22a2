"""A node's record stays in the directory, and the cost of reading it does not grow with the swarm."""

from unittest.mock import AsyncMock

import msgspec
import pytest

from p2prl.errors import P2prlError
from p2prl.node.stores import Stores
from p2prl.peers.record_exchange import (
    MAX_LISTED,
    READ_BYTES_PER_S,
    READ_S,
    RecordExchange,
    estimate,
    is_due,
    is_listed,
    pause_s,
)
from p2prl.records import Hello, PeerInfo
from p2prl.runtime import codec
from tests import factories


@pytest.mark.parametrize(
    ("age_s", "is_urgent", "due"),
    [(float("inf"), False, True), (4.9, True, False), (5.0, True, True), (299.0, False, False), (500.0, False, True)],
)
def test_our_record_is_renewed_before_it_ends_and_soon_with_news(age_s: float, is_urgent: bool, due: bool) -> None:
    assert is_due(100.0, 100.0 - age_s, is_urgent) is due


@pytest.mark.parametrize("num_peers", [3, 100, 10_000])
def test_a_large_directory_is_read_more_rarely(num_peers: int) -> None:
    num_bytes = 600 * num_peers
    assert pause_s(READ_S, num_bytes) >= READ_S
    assert num_bytes / pause_s(READ_S, num_bytes) <= READ_BYTES_PER_S


async def nobody(address: str) -> Hello | None:
    raise AssertionError(f"{address} is nobody's")


def fail(failure: P2prlError) -> None:
    raise failure


async def test_a_record_that_nobody_took_is_put_again(stores: Stores, monkeypatch: pytest.MonkeyPatch) -> None:
    context, records = (
        stores.context,
        RecordExchange(stores.context, stores.peers, lambda: stores.versions.head, nobody, fail),
    )
    answers, num_put = [False, True], 0

    async def taken(key: str, value: bytes, *, ttl_s: float) -> bool:
        nonlocal num_put
        codec.verify_record(value, PeerInfo, context.swarm, owner=lambda info: info.peer_id)
        num_put += 1
        return answers[num_put - 1]

    monkeypatch.setattr(context.transport, "put", taken)
    for _ in range(4):
        await records.refresh()
    assert num_put == 2


async def test_a_lone_founder_puts_its_record_again_for_the_first_member(stores, monkeypatch):
    records = RecordExchange(stores.context, stores.peers, lambda: stores.versions.head, nobody, fail)
    put = AsyncMock(return_value=True)  # hivemind counts the node's own copy
    connected = set()
    monkeypatch.setattr(stores.context.transport, "put", put)
    monkeypatch.setattr(stores.context.transport, "peers", AsyncMock(return_value=connected))
    await records.refresh()
    connected.add("a visitor")
    await records.refresh()
    assert put.await_count == 1
    friend = factories.identity(3).peer_id
    connected.add(friend)
    stores.peers.record(msgspec.structs.replace(stores.peers.describe(stores.versions.head), peer_id=friend))
    stores.peers.answered(friend)
    await records.refresh()
    await records.refresh()
    assert put.await_count == 2


async def test_a_new_record_has_a_new_number_by_which_peers_notice_it(stores: Stores) -> None:
    records = RecordExchange(stores.context, stores.peers, lambda: stores.versions.head, nobody, fail)
    for speed, sequence in ((0, 1), (0, 1), (500, 2)):
        stores.context.measures.learn_speed = speed
        await records.refresh()
        assert records.sequence == sequence
    info = stores.peers.describe(stores.versions.head, 1)
    other = msgspec.structs.replace(info, peer_id=factories.identity(3).peer_id)
    stores.peers.record(other)
    assert not stores.peers.has_newer(other.peer_id, 1) and stores.peers.has_newer(other.peer_id, 2)


@pytest.mark.slow
@pytest.mark.parametrize("num_peers", [3, 300, 10_000])
def test_a_few_peers_are_listed_and_tell_how_many_there_are(num_peers: int) -> None:
    peers = [f"peer {number}" for number in range(num_peers)]
    listed = list[str]()
    for peer in peers:  # each one has read the directory before
        if is_listed(peer, listed):
            listed.append(peer)
    listed = [peer for peer in listed if is_listed(peer, listed)]  # the others don't renew their records
    assert len(listed) == min(num_peers, MAX_LISTED)
    assert estimate(listed) == pytest.approx(num_peers, rel=0.5)
