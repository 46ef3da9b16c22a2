"""Multiaddrs are accepted, or refused with the reason."""

import base58
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import ConfigError
from p2prl.network import addresses
from p2prl.runtime.identity import Identity

PEER = Identity.from_seed(bytes(32)).peer_id
OTHER = Identity.from_seed(bytes(31) + b"\1").peer_id


@pytest.mark.parametrize("host", ["/ip4/203.0.113.7", "/ip6/2001:db8::1", "/dns/node.example", "/dns4/node.example"])
def test_a_direct_address_is_canonical(host: str) -> None:
    text = f"{host}/tcp/7001/p2p/{PEER}"
    assert addresses.check(text) == text
    assert addresses.check(addresses.check(text)) == text
    assert addresses.peer_of(text) == PEER
    assert addresses.tcp_endpoint(text) == (host.split("/")[2], 7001)


def test_a_relayed_address_leads_to_the_peer_behind_it() -> None:
    text = f"/ip4/203.0.113.7/tcp/7001/p2p/{OTHER}/p2p-circuit/p2p/{PEER}"
    assert addresses.peer_of(text) == PEER
    assert addresses.tcp_endpoint(text) == ("203.0.113.7", 7001)


@pytest.mark.parametrize(
    ("text", "why"),
    [
        ("", "must begin with"),
        ("garbage", "unknown protocol"),
        ("/unix/a", "must begin with"),
        ("/ip4/300.1.1.1/tcp/1", "not IPv4"),
        (f"/ip4/1.2.3.4/udp/7001/p2p/{PEER}", "needs /tcp"),
        (f"/ip4/1.2.3.4/tcp/0/p2p/{PEER}", "port 0"),
        ("/ip4/1.2.3.4/tcp/7001", "lacks the peer's id"),
        (f"/ip4/1.2.3.4/tcp/7001/ws/p2p/{PEER}", "it must be HOST"),
        ("/ip4/1.2.3.4/tcp/7001/p2p/QmYyQSo1c1Ym7orWxLYvCrM2EmxFTANf8wXmmE7DWjhx5N", "not an Ed25519"),
        ("/ip4/1.2.3.4/tcp/7001/p2p/" + "x" * 600, "longer than"),
        ("/dns/n\u00f6de/tcp/1", "ASCII"),
    ],
)
def test_a_wrong_address_is_refused_with_the_reason(text: str, why: str) -> None:
    with pytest.raises(ConfigError, match=why) as refused:
        addresses.check(text)
    assert "Example: " in str(refused.value)


def test_loopback() -> None:
    assert addresses.is_loopback("127.0.0.1") and addresses.is_loopback("::1") and addresses.is_loopback("localhost")
    assert addresses.is_loopback(f"/ip4/127.0.0.1/tcp/1/p2p/{PEER}")
    assert not addresses.is_loopback("0.0.0.0") and not addresses.is_loopback("node.example")


@given(st.text(max_size=80) | st.text("/ip4tcdnsp2.0:", max_size=40))
def test_any_text_is_an_address_or_a_config_error(text: str) -> None:
    try:
        address = addresses.check(text)
    except ConfigError:
        return
    assert addresses.check(address) == address


@pytest.mark.parametrize(
    "address, network",
    [
        ("/ip4/93.184.216.34/tcp/7001", "93.184.216.0/24"),
        ("/ip4/93.184.216.34/tcp/7001/p2p/12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8/p2p-circuit", ""),
        ("/ip6/2a00:1450:4001:81b::200e/tcp/7001", "2a00:1450:4001::/48"),
        ("/ip4/192.168.1.7/tcp/7001", "lan"),
        ("/ip4/127.0.0.1/tcp/7001", "lan"),
        ("/ip6/::1/tcp/7001", "lan"),
        ("", ""),
    ],
)
def test_the_network_of_a_connection(address: str, network: str) -> None:
    assert addresses.network_of(address) == network


def test_addresses_at_home_are_told_to_nobody_outside() -> None:
    home, public = "/ip4/192.168.1.7/tcp/1", "/ip4/8.8.4.4/tcp/1"
    assert (
        addresses.to_publish((home, public), ())
        == addresses.to_publish((home, public), (addresses.LAN, addresses.LAN))
        == (home, public)
    )
    for outside in ("203.0.113.0/24", ""):  # the second one is connected through a relay
        assert addresses.to_publish((home, public), (addresses.LAN, outside)) == (public,)


def test_the_way_over_a_relay_names_the_relay_as_p2pd_reads_it() -> None:
    """p2pd wants the plain hash of the relay's key, without the head of a CID that hivemind writes."""
    data = addresses.route_of(f"/ip4/203.0.113.7/tcp/7001/p2p/{OTHER}/p2p-circuit/p2p/{PEER}").to_bytes()
    key = base58.b58decode(OTHER)
    assert data == bytes([4, 203, 0, 113, 7, 6, 0x1B, 0x59, 0xA5, 0x03, len(key)]) + key + bytes([0xA2, 0x02])
