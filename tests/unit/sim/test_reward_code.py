"""Whole nodes of a swarm with reward code, in virtual time: who scores, failover, and committees."""

import asyncio

import pytest

from p2prl.founder_code.totals import combine
from tests.sim.invariants import broken
from tests.sim.scenarios import LEADER, Kill, Learning, Pace, Scenario
from tests.sim.scripted_ports import ScriptedEnvironment
from tests.sim.swarm import play, run

SCORERS = (0, 1, 2)
WORKER = 3


@pytest.mark.slow
@pytest.mark.parametrize("num_learners", [0, 3], ids=["friends", "founder"])
@pytest.mark.parametrize("committee", [1, 4])
def test_training_goes_on_after_the_leader_dies_and_workers_never_score(num_learners, committee):
    seen = {}

    def watch(at, places):
        life = places[WORKER].life
        if life is not None:
            seen["scored"] = life.environment.num_scored
            seen["has_led"] = seen.get("has_led") or life.stores.leadership.leads
            seen["own"] = life.stores.groups.sample("newest", None, places[WORKER].peer, 64)
            seen["head"] = life.stores.versions.manifest(life.stores.versions.head_id)
            seen["refused"] = life.stores.groups.outbox.counts.refused

    learning = Learning(scorers=SCORERS, committee=committee, members="any")
    pace = Pace(lot_group_s=0.1)
    scenario = Scenario(
        4, 60.0, 1, events=(Kill(25.0, LEADER),), pace=pace, learning=learning, num_learners=num_learners
    )
    trace = run(scenario, watch)
    assert broken(trace) == ()
    assert trace.chain[0].at < 25.0 and trace.chain[-1].at > 50.0
    assert not seen["scored"] and not seen["has_led"] and not seen["refused"]
    assert any(row.has_rewards and row.reward_mean != 0 for row in seen["own"]), "the worker learns its rewards"
    metrics = seen["head"].metrics
    assert metrics["reward_low"] <= metrics["reward/f"] == metrics["reward_mean"] <= metrics["reward_high"] == 15.0


def test_the_held_out_score_says_how_many_completions_it_leaves_out(monkeypatch):
    async def fails_on_every_other(self, item):
        numbers = range(len(item.completions))
        return combine([(number / 4,) for number in numbers], ["f raised" * (number % 2) for number in numbers], [1.0])

    async def program(swarm):
        await asyncio.sleep(30)
        statuses = [life.status() for life in swarm.lives.values()]
        assert [status.training.eval_unscored for status in statuses] == [0.5, 0.5]

    monkeypatch.setattr(ScriptedEnvironment, "run_reward_code", fails_on_every_other)
    learning = Learning(scorers=(0,), eval_prompts=4)
    play(Scenario(2, 60.0, learning=learning, pace=Pace(step_s=2.0, generate_s=1.0), num_learners=1), program)
