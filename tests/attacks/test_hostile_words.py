"""Cards and recipes of strangers: their words stay words, and they can name no file and no package of this machine."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from p2prl import recipe
from p2prl.cli.swarm.swarms import swarms_text
from p2prl.data import rows
from p2prl.environments.spec import open_environment, spec_of
from p2prl.errors import ConfigError, PeerError
from p2prl.models.load import prepare
from p2prl.node.public.swarm_news import SwarmReply
from p2prl.peers import card_exchange
from p2prl.peers.cards import Cards, VerifiedCard, read_card
from p2prl.runtime import codec
from p2prl.runtime.identity import unique_name
from tests import factories
from tests.attacks.siege import TIME_S, Siege, besieged
from tests.factories import NOW

ADA, THIEF = 0, 1
RECIPE = """
name = "x"
[model]
source = "{source}"
hash = "{hash}"
[environment]
name = "{environment}"
version = "{version}"
"""


def card(founder: int, **words: str) -> VerifiedCard:
    return read_card(factories.signed(factories.card(**words), founder)[1], NOW)


def test_29_no_word_of_a_card_makes_its_founder_one_that_the_user_knows() -> None:
    false = card(THIEF, model=f"(ok) {unique_name(factories.identity(ADA).peer_id)}", task="<script>alert(1)</script>")
    found = [SwarmReply(each, num_learners=1, is_led=True) for each in (card(ADA), false)]
    _, ada, thief, *notes = swarms_text(found, frozenset({found[0].listed.founder}), NOW).splitlines()
    assert ada.split()[:3] == ["sums", "(ok)", unique_name(found[0].listed.founder)]
    assert thief.split()[:2] == ["sums", unique_name(false.founder)]
    assert notes[-1] == "sums: its task is '<script>alert(1)</script>'", "a founder's words are quoted"
    for words in ({"task": "\x1b[2J(ok)"}, {"name": "sums (ok)"}, {"model": "\u202eko"}):
        with pytest.raises(PeerError):
            card(THIEF, **words)


@pytest.mark.slow
def test_36_new_keys_bring_no_cards_of_invented_swarms(memory_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a few of them would fill the list of swarms that each node keeps."""
    monkeypatch.setattr(card_exchange, "FIRST_DELAY_S", 1.0)
    monkeypatch.setattr(card_exchange, "INTERVAL_S", 1.0)

    @besieged(num_nodes=4)
    async def attack(siege: Siege) -> None:
        now = siege.clock.unix()

        def signed(founder: int) -> bytes:
            return factories.signed(factories.card(made_at=int(now), expires_at=int(now + TIME_S)), founder)[1]

        async def invented(peer: str, body: bytes) -> bytes:
            return msgspec.msgpack.encode([signed(THIEF)])

        for number in range(8):
            _, transport = await siege.stranger(number)
            transport.serve(card_exchange.METHOD, invented)
        Cards(siege.life(0).context.home.passed_cards).add(read_card(signed(ADA), now))
        member = Cards(siege.life(3).context.home.passed_cards)
        await siege.until(lambda: member.all(now), 60)
        await asyncio.sleep(30)
        assert {each.founder for each in member.all(now)} == {factories.identity(ADA).peer_id}

    attack(memory_path)


def test_36_the_dht_brings_the_cards_of_learners_alone(memory_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(card_exchange, "FIRST_DELAY_S", 1.0)
    monkeypatch.setattr(card_exchange, "INTERVAL_S", 1.0)
    monkeypatch.setattr(card_exchange, "MAX_CARDS_SENT", 0)  # none goes from peer to peer

    @besieged(num_nodes=3)
    async def attack(siege: Siege) -> None:
        now, (key, transport) = siege.clock.unix(), await siege.stranger(0)
        card = factories.card(made_at=int(now), expires_at=int(now + TIME_S))
        assert await transport.put(card_exchange.KEY, codec.sign_record(card, key, bytes(32)), ttl_s=600)
        true = read_card(codec.sign_record(card, siege.founder, siege.recipe.swarm_id), now)
        Cards(siege.life(0).context.home.passed_cards).add(true)
        member = Cards(siege.life(2).context.home.passed_cards)
        await siege.until(lambda: member.all(now), 30)
        assert member.all(now) == [true]

    attack(memory_path)


@pytest.mark.parametrize(
    ("source", "environment", "version"),
    [
        ("builtin:addition", "dataset:{private}", ""),
        ("builtin:addition", "dataset:../{private.name}", ""),
        ("builtin:addition", "{private}", ""),
        ("builtin:addition", "evil:Task", "evil==1.0"),
        ("{private}", "addition", ""),
        ("hf:../{private.name}", "addition", ""),
        ("gguf:{private}", "addition", ""),
        ("gguf:evil @ https://evil.example/evil.whl", "addition", ""),
    ],
)
def test_30_a_recipe_that_names_a_private_file_or_a_package_is_refused_before_anything_is_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str, environment: str, version: str
) -> None:
    private = tmp_path / "private.jsonl"
    private.write_text('{"question": "?", "answer": "secret"}\n')
    words = {"source": source, "environment": environment, "version": version, "hash": "0" * 64}
    text = RECIPE.format(**{key: value.format(private=private) for key, value in words.items()})
    monkeypatch.setattr(rows, "data_hash", lambda path: pytest.fail(f"reads {path}"))

    def use() -> None:
        found = recipe.parse(text, "x")
        prepare(found.model.source, tmp_path / "models", pytest.fail)  # says what it fetches
        open_environment(spec_of(found.environment, recipe.data_folders((tmp_path / "data",))))

    with pytest.raises(ConfigError):
        use()
    assert not (tmp_path / "models").exists()
