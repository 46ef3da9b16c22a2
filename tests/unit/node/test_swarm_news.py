"""Asking swarms whether they live: what a card claims is compared with what the swarm's founder and learners signed."""

import asyncio
from typing import Any

import msgspec
import pytest

from benchmarks.recipes import plain_recipe
from p2prl import recipe
from p2prl.allocation import bottleneck
from p2prl.errors import PeerError
from p2prl.network.meeting import Meeting, public_secret
from p2prl.node.public import swarm_news
from p2prl.node.public.swarm_news import News, SwarmReply, ask_swarms, assess
from p2prl.node.public.swarm_search import SEARCH_S, search_swarms
from p2prl.peers.cards import VerifiedCard, read_card
from p2prl.peers.meeting_loop import LISTING_METHOD
from p2prl.records import Lease, Roster, RosterLearner
from p2prl.runtime import codec
from tests import factories
from tests.factories import NOW, identity, version
from tests.sim.event_loop import VirtualLoop
from tests.sim.memory_transport import MemoryNetwork

FOUNDER, LEARNER = identity(0), identity(1)
TEXT = plain_recipe("addition")[1].replace("[learner]", f'[learner]\nfounder = "{FOUNDER.peer_id}"')
SWARM = recipe.parse(TEXT, "x").swarm_id


def listed(founder: int = 0, peer: str = "host") -> VerifiedCard:
    """A card, whose address is one of the simulated network."""
    found = read_card(codec.sign_record(factories.card(), identity(founder), SWARM), NOW)
    return VerifiedCard(factories.card(addresses=(f"/memory/p2p/{peer}",)), found.founder, SWARM, found.signed)


def news(roster_by: int = 0, learner: int = 1, expires_at: float = NOW + 9, **manifest: Any) -> News:
    roster = Roster(1, (RosterLearner(LEARNER.peer_id, int(expires_at)),))
    worker = identity(learner)
    lease = Lease(1, worker.peer_id, 5, version(7), bytes(32), 0, 0)
    made = factories.manifest(7, learner=learner, group_rewards=(0.25, 0.75), published_at=NOW - 3, **manifest)
    return News(
        codec.sign_record(roster, identity(roster_by), SWARM),
        codec.sign_record(lease, worker, SWARM),
        codec.sign_record(made, worker, SWARM),
        4,
    )


def test_the_facts_are_those_that_founder_and_learners_signed() -> None:
    found = assess(listed(), TEXT, news(), NOW)
    assert found == SwarmReply(listed(), "", 4, 1, True, 7, 0.5, NOW - 3)
    retired = assess(listed(), TEXT, news(expires_at=NOW - 9), NOW)
    assert (retired.num_learners, retired.is_led, retired.is_online) == (0, False, True)


@pytest.mark.parametrize(
    "card, text, sent, why",
    [
        (listed(2), TEXT, news(), "the card is not by the founder of this swarm"),
        (listed(), plain_recipe("addition")[1], news(), "sent another recipe"),
        (listed(), TEXT, news(roster_by=3), "a roster that is not by the founder"),
        (listed(), TEXT, news(learner=4), "not by a learner of the roster"),
    ],
)
def test_a_false_answer_is_no_sign_of_life(card: VerifiedCard, text: str, sent: News, why: str) -> None:
    with pytest.raises(PeerError, match=why):
        assess(card, text, sent, NOW)


@pytest.mark.parametrize(
    ("code", "needs_help"),
    [(bottleneck.GENERATION, True), (bottleneck.PROBATION, False), (bottleneck.UNSHARED, False), (999, None)],
)
def test_a_swarm_needs_help_only_where_workers_would_speed_it_up(code, needs_help):
    sent = news(metrics={bottleneck.METRIC: float(code)})
    assert assess(listed(), TEXT, sent, NOW).needs_help is needs_help
    for change in ({"lease": b""}, {"is_leader_away": True}, {"is_finished": True}):
        assert assess(listed(), TEXT, msgspec.structs.replace(sent, **change), NOW).needs_help is None


def test_all_are_asked_at_once_and_a_silent_one_delays_nobody() -> None:
    async def program() -> tuple[list[SwarmReply], float]:
        network, loop = MemoryNetwork(1), asyncio.get_running_loop()
        begun = loop.time()
        for name in ("host", "silent"):
            host = network.transport(name)

            async def recipe_of(peer: str, body: bytes, name: str = name) -> bytes:
                await asyncio.sleep(1e3 * (name == "silent"))
                return TEXT.encode()

            async def news_of(peer: str, body: bytes) -> bytes:
                return codec.encode(news())

            host.serve("p2prl/recipe", recipe_of)
            host.serve(swarm_news.METHOD, news_of)
            await host.start()
        guest = network.transport("guest")
        await guest.start()
        found = await ask_swarms(guest, [listed(peer=name) for name in ("silent", "gone", "host")], NOW)
        return found, loop.time() - begun

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        (silent, gone, host), took_s = runner.run(program())
    assert host.is_online and host.step == 7
    assert "no reply" in silent.why and "no answer from this address" in gone.why
    assert took_s < 2.0


def test_a_search_of_ipfs_shows_only_true_swarms_and_silent_entries_hide_no_known_one() -> None:
    def signed(founder: int, **fields: Any) -> bytes:
        return codec.sign_record(factories.card(addresses=(), meets_on_ipfs=True, **fields), identity(founder), SWARM)

    async def search(entries: dict[str, bytes | None], known: list[VerifiedCard]) -> list[SwarmReply]:
        network = MemoryNetwork(1)
        for name, card in entries.items():

            async def listing(peer: str, body: bytes, card: bytes | None = card) -> bytes:
                return await asyncio.Future() if card is None else card

            host = network.transport(name)
            host.serve(LISTING_METHOD, listing)
            host.serve(swarm_news.RECIPE, lambda peer, body: asyncio.sleep(0, TEXT.encode()))
            host.serve(swarm_news.METHOD, lambda peer, body: asyncio.sleep(0, codec.encode(news())))
            await host.start()
            secret = public_secret(SWARM) if name == "true" else bytes(16)
            await host.use_meeting(Meeting(secret=secret, bootstrap=(), announces=True, is_listed=True))
        guest = network.transport("guest")
        await guest.start()
        began = asyncio.get_running_loop().time()
        replies, failure = await search_swarms(guest, known, NOW)
        assert not failure and asyncio.get_running_loop().time() - began <= SEARCH_S
        return replies

    def run(*arguments: Any) -> list[str]:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            return [reply.listed.founder for reply in runner.run(search(*arguments))]

    false = {"junk": b"junk", "silent": None, "forged": signed(2, is_listed=True), "unlisted": signed(0)}
    assert run(false, []) == []
    assert run(false | {"true": signed(0, is_listed=True)}, []) == [FOUNDER.peer_id]
    flood = dict.fromkeys(f"flood {number}" for number in range(100))
    assert run(flood | {"true": b""}, [read_card(signed(0), NOW)]) == [FOUNDER.peer_id]
