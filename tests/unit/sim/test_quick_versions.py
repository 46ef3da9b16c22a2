"""Swarms of a founder that make a version a second, while a lease for everybody comes every ten."""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator

import pytest

from benchmarks.traffic import scale
from p2prl.errors import Unreachable
from p2prl.runtime import codec
from p2prl.versions.sync import follower
from p2prl.versions.sync.manifests import ManifestExchange, ManifestsRequest
from tests.sim.invariants import broken
from tests.sim.scenarios import LEADER, Join, Kill, Learning, Pace, Scenario
from tests.sim.swarm import run
from tests.unit.sim.test_swarm import moves_on, untrained

pytestmark = pytest.mark.slow


def test_nodes_follow_quick_versions_between_leases_and_lose_no_group_with_the_leader() -> None:
    """Twelve nodes, so that some ask another one than the leader. Their manifests have short ids."""
    pace, learning = Pace(generate_s=2.0), Learning(groups_per_step=16, longest_wait_s=1.0)
    scenario = Scenario(
        12, 55.0, 1, scale.NETWORK, (Kill(38.0, LEADER),), pace, learning, num_learners=2, lets_rest=False
    )
    trace = run(scenario)
    assert broken(trace) == () and untrained(trace) == [] and moves_on(trace, 55.0)
    for node in range(2, 12):
        moves = [move.at for move in trace.heads if move.node == node and 15.0 < move.at < 38.0]
        assert len(moves) >= 6 and max(later - at for at, later in itertools.pairwise(moves)) < 6.0


def test_nodes_ask_learners_once_their_peers_withhold_quick_versions(monkeypatch: pytest.MonkeyPatch) -> None:
    serve = ManifestExchange._serve

    async def withhold(exchange: ManifestExchange, peer: str, body: bytes) -> AsyncIterator[bytes]:
        if exchange._context.can_learn or not codec.decode(body, ManifestsRequest).after:
            async for item in serve(exchange, peer, body):
                yield item

    monkeypatch.setattr(ManifestExchange, "_serve", withhold)
    monkeypatch.setattr(follower, "FAN_OUT", 1)
    pace, learning = Pace(generate_s=2.0), Learning(groups_per_step=8, longest_wait_s=1.0)
    trace = run(Scenario(8, 55.0, 1, scale.NETWORK, (), pace, learning, num_learners=2))
    gaps = {
        (at > 35.0, later - at > 6.0)
        for node in range(2, 8)
        for at, later in itertools.pairwise(move.at for move in trace.heads if move.node == node)
    }
    assert (False, True) in gaps and (True, False) in gaps and (True, True) not in gaps


@pytest.mark.parametrize("silent_s", [0.0, 100.0])
def test_a_large_swarm_spares_its_leader_when_upstream_peers_fail(
    monkeypatch: pytest.MonkeyPatch, silent_s: float
) -> None:
    serve, asked = ManifestExchange._serve, Counter[bool]()

    async def fail(exchange: ManifestExchange, peer: str, body: bytes) -> AsyncIterator[bytes]:
        context = exchange._context
        if not context.can_learn:
            await asyncio.sleep(silent_s)
            raise Unreachable("this node does not know that head")
        if not context.rosters.may_learn(peer):
            asked[exchange._versions.leader == context.me] += 1
        async for item in serve(exchange, peer, body):
            yield item

    monkeypatch.setattr(ManifestExchange, "_serve", fail)
    monkeypatch.setattr(follower, "FIRST_FAN_OUT", 1)
    monkeypatch.setattr(follower, "LARGE", 4)
    pace, learning = Pace(generate_s=2.0, step_s=4.0), Learning(groups_per_step=8, longest_wait_s=1.0)
    trace = run(Scenario(16, 50.0, 1, scale.NETWORK, (), pace, learning, num_learners=2, lets_rest=False))
    for node in range(2, 16):
        moves = [move.at for move in trace.heads if move.node == node and move.step]
        assert max(later - at for at, later in itertools.pairwise([*moves, 50.0])) < 15.0
    assert asked[False] > asked[True], "most nodes ask the learner that does not lead"


def test_a_newcomer_does_not_wait_for_the_next_lease_for_everybody() -> None:
    joins = Join(20.0, 4), Join(23.5, 5), Join(27.0, 6)  # one of them is over 6 s before that lease
    pace, learning = Pace(generate_s=2.0), Learning(groups_per_step=8, longest_wait_s=1.0)
    trace = run(Scenario(7, 38.0, 1, scale.NETWORK, joins, pace, learning, num_learners=2))
    for join in joins:
        assert min(move.at for move in trace.heads if move.node == join.node and move.step) - join.at < 5.0
