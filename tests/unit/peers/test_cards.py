"""Cards of swarms: whatever is wrong with one, a sentence says so, and no name passes for another founder's."""

import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.errors import ConfigError, PeerError
from p2prl.peers import cards
from p2prl.peers.cards import Cards, VerifiedCard, cards_in, choose, has_only_public_addresses, read_card
from p2prl.runtime import codec
from p2prl.runtime.identity import unique_name
from tests import factories
from tests.factories import NOW, SWARM


def signed(founder: int = 0, swarm: bytes = SWARM, **over: Any) -> bytes:
    return codec.sign_record(factories.card(**over), factories.identity(founder), swarm)


def listed(founder: int = 0, swarm: bytes = SWARM, **over: Any) -> VerifiedCard:
    return read_card(signed(founder, swarm, **over), NOW)


def forged() -> bytes:
    envelope = codec.decode(signed(), codec.Envelope)
    return codec.encode(
        codec.Envelope(envelope.kind, SWARM, factories.identity(5).peer_id, envelope.payload, b"x" * 64)
    )


@pytest.mark.parametrize(
    "data, why",
    [
        (signed(task="good\x1b[2J"), "control characters"),
        (signed(model="a\u202eb"), "control characters"),
        (signed(name="Ada's"), "not a Card"),
        (signed(name="sums\n"), "not a Card"),
        (signed(page="file:///etc/passwd"), "not a Card"),
        (signed(page="https://a/\n"), "not a Card"),
        (signed(addresses=("/unix/home/ann/secret",)), "can't use the address"),
        (signed(expires_at=int(NOW) - 1), "the card of sums is out of date since 2026-09-21"),
        (signed(addresses=factories.card().addresses * 8, task="x" * 200) * 40, "over the limit of 2048"),
        (forged(), "is not signed by"),
        (codec.sign_record(factories.manifest(), factories.identity(0), SWARM), "expected a Card"),
    ],
)
def test_a_bad_card_is_refused_in_words(data: bytes, why: str) -> None:
    with pytest.raises(PeerError, match=re.escape(why)):
        read_card(data, NOW)


@given(st.binary(max_size=3000))
def test_no_bytes_do_worse_than_an_error(data: bytes) -> None:
    with pytest.raises(PeerError):
        read_card(data, NOW)


def test_cards_are_found_in_any_text() -> None:
    text = f"<p>Join us:</p><code>{listed().text}</code> and <a href='{listed(1).text}'>them</a>"
    assert cards_in(text, NOW) == [listed(), listed(1)]
    for wrong in ("no card here", listed().text[:-9], text + listed(expires_at=int(NOW) + 9).text[:-30]):
        with pytest.raises(ConfigError, match="card"):
            cards_in(wrong, NOW)


def test_the_newest_card_of_each_swarm_stays(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cards, "MAX_CARDS", 3)
    kept = Cards(tmp_path / "cards")
    newer = listed(made_at=int(NOW) + 5, task="New.")
    for each in (newer, listed()):
        kept.add(each)
    assert kept.all(NOW) == [newer]
    (tmp_path / "cards" / "damaged").write_bytes(b"x")
    for number in range(4):  # as a peer would that invents swarms
        kept.add(listed(swarm=bytes([number]) * 32))
    assert [each.swarm[0] for each in kept.all(NOW)] == [3, 2, 1]
    assert kept.all(NOW + 1e6) == []


def test_a_name_means_one_founder() -> None:
    mine, other = listed(), listed(1)
    assert choose([mine, other, mine], f"sums@{unique_name(mine.founder)}") == mine
    assert choose([mine, other], f"sums@{other.founder}") == other
    assert choose([mine, other], other.name) == other
    with pytest.raises(ConfigError, match="no swarm"):  # a key for any two words is found in seconds
        choose([other], f"sums@{factories.identity(1).name}")
    with pytest.raises(ConfigError, match="there are 2 swarms .* Say which one: sums@"):
        choose([mine, listed(swarm=bytes(32))], mine.name)
    with pytest.raises(ConfigError, match="`p2prl swarms` lists"):
        choose([mine], "sums@ada")


def test_a_strangers_card_leads_to_no_machine_at_home() -> None:
    peer = factories.identity(1).peer_id
    public = ("/ip4/8.8.4.4/tcp/1", "/dns/sums.example/tcp/1", "/ip6/2606:4700::1/tcp/1")
    private = ("/ip4/192.168.1.1/tcp/1", "/ip4/127.0.0.1/tcp/1", "/dns/localhost/tcp/1", "/dns/printer.local/tcp/1")
    private += tuple(f"/dns4/{name}/tcp/1" for name in ("localhost.", "printer.LOCAL", "127.1", "10.0x1"))
    for host in (*public, *private):
        assert has_only_public_addresses(listed(addresses=(f"{host}/p2p/{peer}",))) == (host in public)


def test_the_releases_entry_points_are_signed_cards(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert all(map(has_only_public_addresses, cards.bundled_cards(0.0)))
    monkeypatch.setattr(cards, "RELEASED", tmp_path / "list")
    cards.RELEASED.write_text(f"# swarms\n{listed().text}\n")
    assert cards.bundled_cards(NOW) == [listed()] and cards.bundled_cards(NOW + 1e6) == []
    cards.RELEASED.write_text(VerifiedCard(listed().card, "", SWARM, forged()).text)
    with pytest.raises(ConfigError):
        cards.bundled_cards(NOW)
