"""A node's real loops beside a peer that drips, lies about sizes or answers nothing, in virtual time."""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from pathlib import Path

import pytest

from p2prl.groups.exchange import PULL_S
from p2prl.records import Announcement, GroupHeader, Lease, Verdict, Version
from p2prl.runtime import codec
from p2prl.runtime.clock import LoopClock
from p2prl.trust.logprob_check import LogprobCheck
from p2prl.trust.reputation import quarantined
from p2prl.versions.chain import retention
from p2prl.versions.chain.manifest import compressed
from p2prl.versions.sync import manifests
from tests.sim.event_loop import VirtualLoop
from tests.sim.life import Life, Place, World, identity_of
from tests.sim.memory_transport import MemoryNetwork
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.scripted_ports import WEIGHTS_BYTES, write_version
from tests.sim.swarm import recipe_of
from tests.sim.trace import Recorder

Check = Callable[[list[Place], list[Life], "Attacker"], Awaitable[None]]


class Attacker:
    """A member of the swarm without any honest loop."""

    def __init__(self, world: World, number: int = 99) -> None:
        self.world, self.key = world, identity_of(99, number)
        self.transport = world.guest_transport(self.key.peer_id)

    async def join(self, address: str) -> None:
        await self.transport.start()
        assert (await self.transport.join([address]))[0].peer

    async def gossip(self, topic: str, record: Lease) -> None:
        await self.transport.publish(topic, codec.sign_record(record, self.key, self.world.recipe.swarm_id))

    async def announce(self, life: Life, header: GroupHeader) -> None:
        await self.transport.call(life.context.me, "announce", codec.encode(Announcement(self.key.peer_id, (header,))))


def beside_an_attacker(folder: Path, check: Check, *, step_s: float = 0.5) -> None:
    """Two honest nodes that learn, and an attacker in touch with both."""

    async def program() -> None:
        base_hash = write_version(folder / "base", bytes(WEIGHTS_BYTES))
        world = World(
            recipe=recipe_of(Scenario(2, 1.0, learning=Learning(groups_per_step=2, max_in_flight=4)), base_hash),
            base_path=folder / "base",
            pace=Pace(step_s=step_s),
            seed=1,
            clock=LoopClock(),
            network=MemoryNetwork(1),
            recorder=Recorder(),
            folder=folder,
        )
        places = [Place(world, number) for number in range(2)]
        lives = [Life(world, place, (places[0].address,)) for place in places]
        attacker = Attacker(world)
        try:
            await asyncio.sleep(15)
            await attacker.join(places[0].address)
            lives.sort(key=lambda life: not life.stores.leadership.leads)
            assert lives[0].stores.leadership.leads and lives[1].stores.versions.head.step > 0
            await check(places, lives, attacker)
            assert world.recorder.faults == []
        finally:
            for life, place in zip(lives, places, strict=True):
                await life.kill()
                place.database.close()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(program())


def a_header(number: int, content_bytes: int) -> GroupHeader:
    return GroupHeader(codec.content_hash(b"never %d" % number), content_bytes, Version(1, 1, bytes(32)), 8, 1.0)


async def drip(peer: str, body: bytes) -> AsyncIterator[bytes]:
    while True:
        yield b"\x00"
        await asyncio.sleep(9.0)


@pytest.mark.slow
def test_heads_that_never_come_keep_nobody_from_the_leaders(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        follower = lives[1].stores.versions
        signed: list[bytes] = []

        async def endless_manifests(peer: str, body: bytes) -> AsyncIterator[bytes]:
            while True:  # each is well signed and the parent of the one before as far as anybody can tell
                yield compressed(signed[0], b"")
                await asyncio.sleep(9.0)

        real = follower.signed(follower.head_id)
        assert real is not None
        signed.append(real)
        attacker.transport.serve_stream("manifests", endless_manifests)
        before = follower.head.step
        for number in range(300):
            head = Version(1, 2**30 + number, codec.content_hash(b"%d" % number))
            lease = Lease(1, attacker.key.peer_id, number, head, codec.content_hash(b"fake %d" % number), 1000, 2**30)
            await attacker.gossip("lease", lease)
            await asyncio.sleep(0.2)
        assert follower.head.step > before + 20, "the follower did not follow its leader"
        assert lives[0].stores.versions.head.step - follower.head.step < 40

    beside_an_attacker(memory_path, check)


@pytest.mark.slow
def test_a_drip_of_bodies_ends_and_so_do_its_tasks(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        attacker.transport.serve_stream("group", drip)
        exchange = lives[0].loops.exchange
        assert exchange is not None
        await attacker.announce(lives[0], a_header(1, 1000))
        await asyncio.sleep(5)
        assert any(task.get_name().endswith(attacker.key.peer_id) for task in exchange._tasks)
        before = lives[0].stores.versions.head.step
        await asyncio.sleep(8 * (PULL_S + 40))  # all attempts
        assert not any(task.get_name().endswith(attacker.key.peer_id) for task in exchange._tasks)
        assert lives[0].stores.versions.head.step > before

    beside_an_attacker(memory_path, check, step_s=10.0)  # many minutes go by


@pytest.mark.slow
def test_a_body_larger_than_the_recipe_allows_is_not_asked_for(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        served = 0

        async def endless(peer: str, body: bytes) -> AsyncIterator[bytes]:
            nonlocal served
            while True:
                served += 2**20
                yield bytes(2**20)

        attacker.transport.serve_stream("group", endless)
        await attacker.announce(lives[0], a_header(1, 2**50))
        await asyncio.sleep(15)
        assert served == 0
        await attacker.announce(lives[0], a_header(2, 1000))
        await asyncio.sleep(30)
        assert 0 < served <= 32 * 2**20
        assert lives[0].context.log.faults.of(attacker.key.peer_id) > 0

    beside_an_attacker(memory_path, check)


@pytest.mark.slow
def test_makers_that_answer_nothing_do_not_hold_up_the_receive_loop(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        async def silence(peer: str, body: bytes) -> bytes:
            await asyncio.Event().wait()
            return b""

        silent = [Attacker(attacker.world, number) for number in range(6)]
        for peer in silent:
            peer.transport.serve("verdicts", silence)
            await peer.join(places[0].address)
        asked, groups, now = [], lives[0].stores.groups, lives[0].context.now
        to_pull = groups.pulls.to_pull
        groups.pulls.to_pull = lambda *limits: asked.append(now()) or to_pull(*limits)  # pyright: ignore
        for peer in silent:
            lives[0].loops.verdicts.record_verdict(peer.key.peer_id, Verdict(bytes(32), False, "wrong_reward"))
        await asyncio.sleep(20)
        assert len(asked) > 10
        assert max(after - before for before, after in itertools.pairwise(asked)) < 2.0

    beside_an_attacker(memory_path, check)


@pytest.mark.slow
def test_a_chain_longer_than_one_stream_is_joined_by_its_milestones(
    memory_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(manifests, "MAX_MANIFESTS", 12)

    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        leader = lives[0].stores.versions
        await asyncio.sleep(3)
        assert leader.head.step > 12
        late = Place(attacker.world, 7)
        life = Life(attacker.world, late, (places[0].address,))
        try:
            await asyncio.sleep(15)
            assert life.stores.versions.head.step >= leader.head.step - 4
            assert leader.tree.is_on_chain(leader.head_id, life.stores.versions.head_id)
        finally:
            await life.kill()
            late.database.close()

    beside_an_attacker(memory_path, check)


@pytest.mark.slow
def test_files_of_old_versions_go_also_where_versions_were_skipped(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        network = attacker.world.network
        for _ in range(8):  # the follower hears of no version for a moment, then of the newest
            network.partition([lives[1].context.me], [lives[0].context.me])
            await asyncio.sleep(2)
            network.heal()
            await asyncio.sleep(6)
        for life in lives:
            versions, home = life.stores.versions, life.context.home
            assert versions.head.step > 60
            states = [path for path in home.states.rglob("*") if path.is_file()]
            assert len(states) <= retention.KEEP_KEYFRAMES + 2  # the head, and one that was read or made just now
            named = {c.content_hash.hex() for manifest in versions.manifests() for c in manifest.contents}
            contents = {path.name: path.stat().st_size for path in home.blobs.rglob("*/[!.]*") if path.is_file()}
            assert contents.keys() <= named
            assert sum(contents.values()) <= 2 * WEIGHTS_BYTES

    beside_an_attacker(memory_path, check)


class Suspicious(LogprobCheck):
    """A check that finds one worker's log-probs implausible."""

    def __init__(self, liar: str) -> None:
        super().__init__()
        self._liar = liar

    def is_implausible(self, worker: str, log_ratios: Sequence[float]) -> bool:
        return super().is_implausible(worker, [log_ratio + 12.0 * (worker == self._liar) for log_ratio in log_ratios])


@pytest.mark.slow
def test_who_claims_what_nobody_draws_is_out_for_hours_and_hears_it(memory_path: Path) -> None:
    async def check(places: list[Place], lives: list[Life], attacker: Attacker) -> None:
        leader, worker = lives[0].stores, lives[1].stores
        lives[0].context.trust.logprobs = Suspicious(worker.context.me)
        await asyncio.sleep(20)
        assert leader.context.trust.standing(worker.context.me).is_quarantined
        assert not [row for row in leader.groups.to_train() if row.worker == worker.context.me]
        assert worker.groups.outbox.counts.refused["unlikely_draws"] >= 1
        before = leader.versions.head.step
        await asyncio.sleep(20)
        assert leader.versions.head.step > before, "the others train on"
        workers = lives[0]._place.database.run("SELECT maker FROM groups WHERE step > ?", (before,))
        assert {worker for (worker,) in workers} == {leader.context.me}
        standing = leader.context.trust._reputations.of(worker.context.me)
        assert not quarantined(standing, leader.context.unix() + 12 * 3600)

    beside_an_attacker(memory_path, check)
