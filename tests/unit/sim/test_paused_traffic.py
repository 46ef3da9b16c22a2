"""A paused node of a simulated swarm sends only what keeps it a member."""

import asyncio
from collections import Counter

import pytest

from p2prl.config.limits import SensorReadings
from p2prl.core.pause import HAND_OVER_S
from p2prl.errors import Unreachable
from p2prl.groups.exchange import ANNOUNCE, DigestReply, DigestRequest
from p2prl.peers.lineage_exchange import fetch_lineage
from p2prl.runtime import codec
from tests.sim.programs import health, scenario
from tests.sim.scenarios import Pace
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
WATCHED_S = 300.0
MAX_BYTES_PER_S = 100


def pause_by_hand(pause):
    pause.pause("")
    return pause.resume


def use_up_the_traffic(pause):
    pause.limit({"daily_traffic": "1GB"})
    pause.update_readings(SensorReadings(day_bytes=10**10))
    return lambda: pause.update_readings(SensorReadings())


@pytest.mark.parametrize("stop", [pause_by_hand, use_up_the_traffic])
def test_a_paused_node_offers_and_uploads_nothing_and_works_again_afterwards(stop):
    async def program(swarm):
        leader, life = swarm.lives[0].context, swarm.lives[1]
        transport = life.context.transport
        assert await swarm.until(lambda: life.stores.versions.head.step and life.stores.groups.own_waiting(), 300)

        async def download():
            yield b"first"
            await asyncio.sleep(HAND_OVER_S + 1)
            yield b"second"

        transport.serve_stream("file", lambda peer, body: download())
        resume = stop(life.context.pause)
        under_way = leader.transport.stream(life.context.me, "file", b"", item_timeout_s=60, max_bytes=99)
        assert await anext(under_way) == b"first"
        for stream in (under_way, leader.transport.stream(life.context.me, "file", b"", max_bytes=99)):
            with pytest.raises(Unreachable, match="paused"):
                await anext(stream)
        before = Counter(transport.traffic().sent)
        await asyncio.sleep(WATCHED_S)
        sent = Counter(transport.traffic().sent) - before
        assert not sent[ANNOUNCE] and not sent["group"]
        assert life.stores.groups.own_waiting() and sent.total() < MAX_BYTES_PER_S * WATCHED_S
        reply = await leader.transport.call(life.context.me, "digest", codec.encode(DigestRequest(())))
        assert not codec.decode(reply, DigestReply).offers
        assert (await fetch_lineage(leader.transport, life.context.me, leader.recipe))[0] == leader.recipe
        resume()
        resumed_at = swarm.now
        assert await swarm.until(lambda: 1 in swarm.trained_by(resumed_at), 300, 2.0) and not health(swarm, 0)

    play(scenario(3, 1, Pace(step_s=10.0, generate_s=1.0), groups_per_step=2, committee=1, max_age=8), program)
