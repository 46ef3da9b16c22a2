"""Groups that wait for the learner: announced again until they are trained on, dropped when the leader refuses them."""

import asyncio
from collections import Counter
from pathlib import Path

import pytest

from p2prl.errors import PeerError
from p2prl.groups import exchange
from p2prl.groups.exchange import DELIVER, SMALL_BYTES, Delivery
from p2prl.groups.verdicts import VerdictBatch
from p2prl.node.stores import Stores
from p2prl.records import Announcement, GroupHeader, Trajectory, Verdict
from p2prl.runtime import codec
from tests import factories
from tests.sim.life import Life, Place
from tests.sim.scenarios import Learning, Pace
from tests.unit.groups.nodes import Check, three_nodes


def three_nodes_that_wait(folder: Path, check: Check) -> None:
    """Three nodes of which each has groups waiting; the learner takes for ever."""

    async def waiting(places: list[Place], lives: list[Life], heard: Counter) -> None:
        assert all(life.stores.groups.own_waiting() for life in lives)
        await check(places, lives, heard)

    three_nodes(folder, Pace(step_s=600.0), Learning(groups_per_step=3, max_in_flight=2), waiting)


async def test_large_groups_are_saved_without_waiting_for_the_log_of_the_database(stores: Stores) -> None:
    """SQLite would move its log at 4 MB, within a commit."""
    groups, log = stores.groups, Path(f"{stores.context.home.database}-wal")
    answer = Trajectory(factories.completion(*range(70_000, 74_095), factories.END_ID), 1.0)
    for counter in range(10):
        group = factories.group(counter=counter, trajectories=(answer,) * 16)
        header = await groups.keep_own(group)
        assert header and header.content_bytes > 500_000
    assert (await groups.verify_record(groups.body(header.id) or b"")).record == group
    assert await groups.load_one(header.id) == {header.id: group}
    assert log.stat().st_size < 3_500_000


def test_own_groups_that_grow_too_old_are_counted_once(stores: Stores) -> None:
    groups = stores.groups
    first, second = (groups.add_own(factories.group(counter=counter)) for counter in (0, 1))
    assert first is not None and second is not None
    groups.leader_refused(second.id, "too_old")
    for _ in range(2):
        groups.drop([first.id, second.id, bytes(32)], "too_old")
    assert (groups.outbox.counts.too_old, groups.outbox.counts.refused) == (1, {"too_old": 1})


@pytest.mark.slow
@pytest.mark.parametrize("hindrance", ["none", "upload cap", "download cap", "large groups", "crowded out"])
def test_small_groups_come_with_their_announcement_and_are_pulled_otherwise(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch, hindrance: str
) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = next(life for life in lives if life.stores.leadership.leads)
        worker = next(life for life in lives if life.context.me not in leader.stores.leadership.validators())
        match hindrance:
            case "upload cap":
                worker.context.transport.set_rates(1e6, None)
            case "download cap":
                for life in lives:
                    life.context.transport.set_rates(None, 1e6)
            case "large groups":
                monkeypatch.setattr(exchange, "SMALL_BYTES", 10)
            case "crowded out":
                for life in lives:
                    life.loops.exchange._delivered.clear()
                    life.loops.exchange._delivered.maxlen = 0
        await asyncio.sleep(5)  # a worker finds out once that a judge wants no deliveries
        heard.clear()
        before = worker.stores.groups.outbox.counts.admitted
        await asyncio.sleep(10)
        assert worker.stores.groups.outbox.counts.admitted >= before + 4
        assert bool(heard[worker.context.me, exchange.DELIVER]) == (hindrance in ("none", "crowded out"))
        assert bool(heard[leader.context.me, "group"]) == (hindrance != "none")

    monkeypatch.setattr(exchange, "DIGEST_S", 1e9)  # A digest can overtake a delivery, whose groups are then pulled.
    three_nodes(memory_path, Pace(), Learning(groups_per_step=2, max_in_flight=2), check)


def test_a_false_delivery_is_blamed_on_its_sender_and_admits_nothing(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = next(life for life in lives if life.stores.leadership.leads)
        liar, other = (life for life in lives if life is not leader)
        waiting = {row.id for row in leader.stores.groups.to_train()}

        async def deliver(worker: Life, data: bytes) -> None:
            header = GroupHeader(codec.content_hash(data), len(data), leader.stores.versions.head, 2, 0.5)
            body = codec.encode(Delivery(Announcement(worker.context.me, (header,)), (data,)))
            await liar.context.transport.call(leader.context.me, DELIVER, body)

        for worker, data in (other, b"in another's name"), (liar, bytes(SMALL_BYTES + 1)):
            with pytest.raises(PeerError):
                await deliver(worker, data)
        blamed: list[str] = []
        leader.context.log.blame = lambda error, peer="": blamed.append(error.peer or peer)
        await deliver(liar, b"no group")
        await asyncio.sleep(5)
        assert set(blamed) == {liar.context.me}
        assert {row.id for row in leader.stores.groups.to_train()} == waiting

    three_nodes_that_wait(memory_path, check)


@pytest.mark.slow
def test_what_waits_is_announced_again(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        made = [life.stores.groups.outbox.counts.groups for life in lives]
        heard.clear()
        await asyncio.sleep(130)
        assert [life.stores.groups.outbox.counts.groups for life in lives] == made
        for place, life in zip(places, lives, strict=True):
            num_judges = len(life.stores.leadership.validators() - {place.peer})
            assert num_judges >= 1
            # The leader and the standby hear it after pauses of about 30, 60 and 120 s.
            assert num_judges * 2 <= heard[place.peer, "announce"] <= num_judges * 4

    three_nodes_that_wait(memory_path, check)


def test_an_announcement_that_was_lost_is_made_again_soon(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leadership, network = lives[0].stores.leadership, lives[0].world.network
        worker = next(life for life in lives if life.context.me not in leadership.validators())
        network.partition([worker.context.me], [place.peer for place in places if place.peer != worker.context.me])
        worker.stores.groups.outbox.announce_at = 0.0
        await asyncio.sleep(1)
        network.heal()
        heard.clear()
        await asyncio.sleep(9)
        assert heard[worker.context.me, "announce"] == 2, "the leader and the standby wait for the next round"

    three_nodes_that_wait(memory_path, check)


def test_only_the_leaders_refusal_makes_a_node_give_its_group_up(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = lives[0].stores.leadership.leader
        led = next(life for life, place in zip(lives, places, strict=True) if place.peer == leader)
        worker, bystander = (life for life in lives if life is not led)
        kept, refused = worker.stores.groups.own_waiting()

        async def tell(sender: Life, group_id: bytes, reason: str) -> None:
            batch = codec.encode(VerdictBatch((Verdict(group_id, False, reason),)))
            await sender.context.transport.call(worker.context.me, "verdicts", batch)

        await tell(bystander, kept.id, "wrong_reward")
        await tell(led, kept.id, "quarantined")
        assert [row.id for row in worker.stores.groups.own_waiting()] == [kept.id, refused.id]
        await tell(led, refused.id, "unknown_version")
        assert [row.id for row in worker.stores.groups.own_waiting()] == [kept.id]
        made = worker.stores.groups.outbox.counts.groups
        await asyncio.sleep(5)
        assert worker.stores.groups.outbox.counts.groups == made + 1, "the place that became free was not used"

    three_nodes_that_wait(memory_path, check)


def test_a_new_leader_knows_all_that_waits(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = next(life for life in lives if life.stores.leadership.leads)
        waiting = {row.id for life in lives for row in life.stores.groups.own_waiting()}
        await leader.kill()
        followers = [life for life in lives if life is not leader]
        await asyncio.sleep(12)
        new = next(life for life in followers if life.stores.leadership.leads)
        known = set(new.stores.groups.pulls._entries)
        assert waiting <= known

    three_nodes_that_wait(memory_path, check)


def test_a_worker_that_missed_a_verdict_gets_it_when_it_announces_the_group_again(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], heard: Counter) -> None:
        leader = next(life.stores for life in lives if life.stores.leadership.leads)
        worker = next(life.stores for life in lives if not life.stores.leadership.leads)
        refused, screened = (row.id for row in worker.groups.own_waiting())
        leader.groups.refuse(refused, "weights_gone")
        leader.groups.drop([screened], "screened_out")
        worker.groups.outbox.announce_at = 0.0
        await asyncio.sleep(3)
        assert worker.groups.still_waiting([refused, screened]) == []
        worker.groups.leader_refused(refused, "weights_gone")  # the first verdict comes after all
        assert worker.groups.outbox.counts.refused == {"weights_gone": 1}
        assert worker.groups.outbox.outcomes.num_screened_out == 1

    three_nodes_that_wait(memory_path, check)
