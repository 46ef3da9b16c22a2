"""Keys cost nothing, so a new one is worth little until its groups were checked."""

import asyncio
import contextlib
import itertools
import math
from collections import Counter
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from p2prl.allocation.quota import Quota
from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError
from p2prl.groups.admission import refusal
from p2prl.peers import record_exchange
from p2prl.records import Announcement, GroupHeader, Verdict, Version
from p2prl.runtime import codec
from p2prl.trust import store
from p2prl.trust.reputation import MAX_KEYS, TrainedKeys, short_peer_hash
from p2prl.versions.chain.manifest import short_id
from p2prl.versions.transfer.upload_policy import UploadPolicy
from tests.attacks.siege import GROUPS_PER_STEP, Siege, run, trains_on
from tests.sim.life import Place, identity_of
from tests.sim.scenarios import Learning
from tests.unit.network.test_metered_transport import drain, swarm
from tests.unit.versions.transfer.test_upload_policy import give


@pytest.mark.slow
def test_16_all_new_keys_together_have_a_quarter_of_each_batch(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(store, "NEW_GROUPS", 10**6)  # as if each group came from another key

    async def attack() -> None:
        async with Siege(memory_path, num_nodes=6) as siege:
            head = siege.life(0).stores.versions.head.step
            await siege.until(lambda: siege.life(0).stores.versions.head.step > head + 5, 120)
            learners = {siege.places[0].peer, siege.places[1].peer}
            own = "SELECT id FROM groups WHERE own = 1"
            trusted = {
                short_id(row[0]) for place in siege.places if place.peer in learners for row in place.database.run(own)
            }
            shares = [
                sum(short_id(group) not in trusted for group in manifest.group_ids)
                for _, manifest in siege.life(0).stores.versions.history()
            ]
            assert len(shares) > 5 and max(shares) == GROUPS_PER_STEP // 4

    run(attack)


def test_17_a_quarantined_peer_that_returns_with_a_new_key_is_new(memory_path: Path) -> None:
    async def attack() -> None:
        async with Siege(memory_path, num_nodes=3) as siege:
            trust = siege.life(0).context.trust
            liar = siege.places[2].peer
            for number in range(store.NEW_GROUPS):
                trust.record_verdict(liar, Verdict(bytes([number]) * 32, True, ""))
            assert not trust.standing(liar).is_new
            trust.record_verdict(liar, refusal(bytes(32), "unlikely_draws"))
            assert trust.standing(liar).is_quarantined
            newcomer = "12D3KooWEfY2TmhEWp1scTkNTgGcB6sBdaeicFJXJjeBmUpFMyg8"
            assert trust.standing(newcomer).is_new and not trust.standing(newcomer).is_quarantined

    run(attack)


@pytest.mark.slow
def test_18_two_hundred_keys_of_one_network_have_eight_places_and_a_newcomer_finds_one(memory_path: Path) -> None:
    async def attack() -> None:
        async with Siege(memory_path, num_nodes=4) as siege:
            await siege.kill(siege.life(3))
            flood = [identity_of(77, number).peer_id for number in range(200)]
            siege.network.networks |= dict.fromkeys(flood, "203.0.113.0/24")
            for number in range(200):
                await siege.stranger(number)
            await asyncio.sleep(10)
            learners = [siege.life(0), siege.life(1)]  # the others call a few neighbours only
            for life in siege.lives:
                assert len(life.stores.peers.live() & set(flood)) <= 8
            siege.network.networks[siege.places[3].peer] = "198.51.100.0/24"
            newcomer = siege.start(3).context.me
            await siege.until(lambda: all(newcomer in life.stores.peers.live() for life in learners), 10)

    run(attack)


def test_34_keys_that_make_the_swarm_look_huge_stop_nobody_from_drawing(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A member may draw the less the more members there are, and their number is estimated from a few listed keys."""
    monkeypatch.setattr(record_exchange, "estimate", lambda listed: 10**12)

    async def attack() -> None:
        async with Siege(memory_path, num_nodes=4) as siege:
            assert siege.life(0).stores.peers.num_members() > 10**11
            await trains_on(siege)

    run(attack)


def test_39_sixty_new_keys_have_a_quarter_of_the_streams_and_of_the_upload() -> None:
    async def attack() -> None:
        server, proven, *new = await swarm("server", "proven", *(f"new {number}" for number in range(60)), up=4e6)
        server.is_new, sent = lambda peer: peer != "proven", Counter[str]()

        async def endless(peer: str, body: bytes) -> AsyncIterator[bytes]:
            while True:
                yield bytes(10**5)
                sent[peer] += 10**5

        server.serve_stream("load", endless)
        tasks = [asyncio.create_task(drain(node, "server", 0)) for node in 8 * new[:4]]
        await asyncio.sleep(0.1)
        tasks += [asyncio.create_task(drain(node, "server", 0)) for node in new[4:]]
        await asyncio.sleep(2)
        assert 4 < len(sent) <= 16 and sent.total() > 7e6, "a line that no other peer needs is theirs"
        sent.clear()
        tasks.append(asyncio.create_task(drain(proven, "server", 0)))
        await asyncio.sleep(5)
        assert 0.72 < sent["proven"] / sent.total() < 0.8 and sent.total() > 19e6
        await end_tasks(tasks)

    run(attack)


def test_40_new_keys_that_take_the_leaders_copies_keep_no_other_peer_waiting() -> None:
    policy = UploadPolicy(lambda peer: peer.startswith("new"))
    assert [give(policy, 0, f"new {number}", 0.0) for number in range(4)] == [True, True, True, False]
    assert give(policy, 0, "standby", 0.0)


def test_17_thousands_of_new_keys_cost_a_proven_one_nothing() -> None:
    keys = TrainedKeys(2)
    keys.add(map(short_peer_hash, ["proven", "proven", *map(str, range(MAX_KEYS + 1))]))
    assert [keys.count(peer) for peer in ("proven", "0", "1")] == [2, 0, 1]


@pytest.mark.slow
def test_a_newcomer_is_trained_on_within_two_minutes_beside_sixty_keys_that_lie(memory_path: Path) -> None:
    """The liars announce groups of a version to come, which learners want first, and never send them."""

    async def announce(siege: Siege, number: int) -> None:
        key, transport = await siege.stranger(number)

        async def hang(peer: str, body: bytes) -> AsyncIterator[bytes]:
            await asyncio.sleep(1e6)
            yield b""

        transport.serve_stream("group", hang)
        for turn in itertools.count():
            ids = [codec.content_hash(b"%d %d %d" % (number, turn, each)) for each in range(8)]
            headers = tuple(GroupHeader(each, 900, Version(9, 10**6, bytes(32)), 2, 0.5) for each in ids)
            for place in siege.places[:3]:
                with contextlib.suppress(PeerError):
                    await transport.call(place.peer, "announce", codec.encode(Announcement(key.peer_id, headers)))
            await asyncio.sleep(2.0)

    async def attack() -> None:
        async with Siege(memory_path, num_nodes=4, is_dictated=True) as siege:
            await siege.kill(siege.life(3))
            liars = [asyncio.create_task(announce(siege, number)) for number in range(60)]
            await asyncio.sleep(20)
            siege.places[3].database.run("DELETE FROM groups")  # those of before the attack prove nothing
            newcomer = siege.start(3)
            assert siege.life(0).context.trust.standing(newcomer.context.me).is_new
            taken = await siege.until(lambda: newcomer.stores.groups.outbox.counts.admitted, 120)
            own = "SELECT COUNT(*) FROM groups WHERE own = 1 AND trained = 1"
            taken += await siege.until(lambda: siege.places[3].database.run(own)[0][0], 120 - taken)
            print(f"trained on after {taken:.1f} s")
            await end_tasks(liars)

    run(attack)


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_newcomer_is_trained_on_within_two_minutes_beside_sixty_keys_that_flood_valid_groups(
    memory_path: Path,
) -> None:
    """The keys pass every check, and ignore their allowance and the leader's wish that they rest."""
    learning = Learning(groups_per_step=32, max_age=16, max_in_flight=16)

    async def attack() -> None:
        async with Siege(memory_path, num_nodes=3, is_dictated=True, learning=learning) as siege:
            siege.places += [Place(siege.world, number) for number in range(3, 64)]
            for number in range(3, 63):
                flooder = siege.start(number)
                flooder.stores.leadership.quota = lambda: Quota(math.inf, math.inf)
                flooder.stores.groups.outbox.is_on_duty = True
                flooder.stores.groups.outbox.set_duty = flooder.context.pause.rest = lambda *values, **options: None
                flooder.context.trust.num_checked = lambda peer: None
            await asyncio.sleep(20)
            assert len(siege.life(0).stores.groups.to_train()) > 300
            siege.start(63)
            own = "SELECT COUNT(*) FROM groups WHERE own = 1 AND trained = 1"
            print(f"trained on after {await siege.until(lambda: siege.places[63].database.run(own)[0][0], 120):.1f} s")

    run(attack)
