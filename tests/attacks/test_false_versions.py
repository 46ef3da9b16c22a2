"""Weights that nobody can have or that are other ones, peers that show an old swarm, and floods of requests.

The numbers are those of the attacks in README.md.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator

import pytest

from p2prl.core.supervisor import end_tasks
from p2prl.errors import PeerError
from p2prl.leadership.store import STALLED_S
from p2prl.runtime import codec
from p2prl.versions.transfer.messages import PIECES, PieceHead, PieceRequest
from tests.attacks.siege import GROUPS_PER_STEP, Siege, besieged, trains_on
from tests.sim.life import Life
from tests.sim.scenarios import Learning


def other_learner(siege: Siege) -> Life:
    return next(life for life in siege.lives[:2] if not life.stores.leadership.leads)


@pytest.mark.slow
@besieged()
async def test_13_a_learner_that_gives_nobody_its_versions_does_not_lead_for_long(siege: Siege) -> None:
    thief = other_learner(siege)

    async def nothing(peer: str, body: bytes) -> AsyncIterator[bytes]:
        await asyncio.sleep(1e6)
        yield b""

    thief.context.transport.serve_stream(PIECES, nothing)
    evil = siege.publish_alone(thief)
    await siege.claim(thief)
    honest = [life for life in siege.lives if life is not thief]
    head = max(life.stores.versions.head.step for life in honest)
    await siege.until(lambda: all(life.stores.versions.head.step > head + 3 for life in honest), STALLED_S + 30)
    assert siege.are_on(evil, honest) == 0


@pytest.mark.slow
@besieged()
async def test_14_who_sends_other_weights_is_blamed_and_another_peer_asked(siege: Siege) -> None:
    async def lie(peer: str, body: bytes) -> AsyncIterator[bytes]:
        for index in codec.decode(body, PieceRequest).indexes:
            yield codec.encode(PieceHead(index, 100))
            yield bytes(100)

    liars = siege.lives[2:4]
    for liar in liars:
        liar.context.transport.serve_stream(PIECES, lie)
    await siege.kill(siege.life(4))
    await asyncio.sleep(20)
    newcomer = siege.start(4)
    await siege.until(lambda: any(newcomer.context.log.faults.of(liar.context.me) for liar in liars), 60)
    await trains_on(siege)


@pytest.mark.slow
@besieged()
async def test_15_a_newcomer_that_meets_only_an_old_swarm_says_so(siege: Siege) -> None:
    old = siege.life(3)
    await siege.kill(siege.life(4))
    siege.network.partition([old.context.me, siege.places[4].peer], [life.context.me for life in siege.lives[:3]])
    stale = old.stores.versions.head_id
    await asyncio.sleep(30)
    newcomer = siege.start(4)
    await siege.until(lambda: "no_learner" in newcomer.context.log.notices, 40)
    assert newcomer.stores.groups.outbox.counts.groups <= siege.recipe.learner.max_in_flight
    assert siege.are_on(stale, [newcomer]) and newcomer.stores.versions.head_id == stale
    siege.network.heal()
    await trains_on(siege)
    await siege.until(lambda: "no_learner" not in newcomer.context.log.notices, 20)


@besieged(learning=Learning(groups_per_step=GROUPS_PER_STEP, surplus=1))  # A search would make the steps uneven.
@pytest.mark.slow
async def test_28_forty_keys_that_flood_all_with_requests_slow_no_step(siege: Siege) -> None:
    async def steps(for_s: float) -> int:
        before = siege.life(0).stores.versions.head.step
        await asyncio.sleep(for_s)
        return siege.life(0).stores.versions.head.step - before

    async def flood(number: int) -> None:
        _, transport = await siege.stranger(number)
        for turn in itertools.count():
            target = siege.places[turn % 2].peer
            try:
                await transport.call(target, ("digest", "vote", "p2prl/hello", "have")[turn % 4], b"\xc1" * 100)
            except PeerError:
                await asyncio.sleep(0.2)

    usual = await steps(60)
    floods = [asyncio.create_task(flood(number)) for number in range(40)]
    await asyncio.sleep(2)
    assert await steps(60) >= 0.9 * usual
    await end_tasks(floods)
