"""Names and proofs of a secret, and what observed addresses say about a router."""

import pytest

from p2prl.network import addresses
from p2prl.network.meeting import (
    AHEAD_S,
    BOOTSTRAP,
    LISTING,
    PERIOD_S,
    Meeting,
    has_moved,
    name_of,
    names_to_announce,
    proof,
    randomises_ports,
)

SECRET, OTHER = bytes(16), bytes(range(16))


def test_a_name_depends_on_the_secret_the_hour_and_the_member() -> None:
    names = [name_of(SECRET, 0.0), name_of(OTHER, 0.0), name_of(SECRET, PERIOD_S), name_of(SECRET, 0.0, "ann")]
    assert len(set(names)) == 4 and name_of(SECRET, PERIOD_S - 1) == names[0]


def test_the_next_name_is_announced_ahead_and_the_list_only_on_request() -> None:
    meeting = Meeting(secret=SECRET, bootstrap=())
    assert names_to_announce(meeting, "ann", 0.0) == {name_of(SECRET, 0.0), name_of(SECRET, 0.0, "ann")}
    assert name_of(SECRET, PERIOD_S) in names_to_announce(meeting, "ann", PERIOD_S - AHEAD_S)
    assert name_of(LISTING, 0.0) in names_to_announce(Meeting(secret=SECRET, bootstrap=(), is_listed=True), "ann", 0.0)


def test_a_proof_can_be_neither_passed_on_nor_sent_back() -> None:
    others = {proof(SECRET, "bob", "ann"), proof(SECRET, "bob", "eve"), proof(SECRET, "eve", "bob")}
    assert proof(SECRET, "ann", "bob") not in {*others, proof(OTHER, "ann", "bob")}


@pytest.mark.parametrize(
    ("ends", "expected"),
    [
        (["tcp/1"] * 4, False),
        (["tcp/1", "tcp/1", "udp/2/quic-v1", "udp/2/quic-v1", "udp/2/quic-v1"], False),
        (["tcp/1", "tcp/1", "tcp/1", "tcp/9"], False),
        (["tcp/1", "tcp/2"], False),
        (["tcp/1", "udp/2/quic-v1", "udp/3/quic-v1", "udp/4/quic-v1"], True),
    ],
)
def test_a_router_randomises_when_most_peers_see_another_port(ends: list[str], expected: bool) -> None:
    assert randomises_ports(f"/ip4/50.60.70.1/{end}" for end in ends) is expected


def test_a_machine_has_moved_when_nobody_sees_its_old_address() -> None:
    assert has_moved({"50.0.0.1", "2a10::1"}, {"50.0.0.2", "2a10::1"})
    assert not has_moved({"50.0.0.1"}, {"50.0.0.1", "50.0.0.2"})
    assert not has_moved({"50.0.0.1"}, {"2a10::1"}) and not has_moved({"50.0.0.1"}, set())


def test_the_default_bootstrap_addresses_can_be_encoded() -> None:
    for text in BOOTSTRAP:
        peer, route = addresses.split_ipfs_peer(text)
        assert f"{addresses.from_bytes(route)}/p2p/{peer}" == text
