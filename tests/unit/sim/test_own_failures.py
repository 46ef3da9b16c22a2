"""A machine's own failure counts against no peer, and a leader that keeps failing steps down."""

import asyncio

import pytest
from msgspec.structs import replace

from p2prl.allocation.gradients import FORCE_SHARING
from p2prl.environments.scorer import zero_rewards
from p2prl.learner.loop import LearnerLoop
from p2prl.runtime.children import ChildDied
from p2prl.trainer import protocol
from p2prl.trust.store import Standing
from tests.sim.scenarios import Learning, OwnFault, Pace, Scenario
from tests.sim.scripted_ports import LearnerScript, ScriptedEnvironment
from tests.sim.swarm import play

pytestmark = pytest.mark.slow
# A search for a bad group then outlasts `fitness.PATIENCE_S`. Without a committee, no handover moves the lead.
SLOW_STEPS = {"step_s": 20.0, "groups_per_step": 8, "max_in_flight": 8, "committee": 1}


def scenario(num_nodes, num_learners, step_s=4.0, **numbers):
    learning = Learning(**{"groups_per_step": 4, "max_in_flight": 4, "longest_wait_s": 10.0, "max_age": 256} | numbers)
    pace = Pace(step_s=step_s, generate_s=4.0)
    return Scenario(num_nodes, 1e5, 1, pace=pace, learning=learning, num_learners=num_learners, polls_rarely=True)


def refusals(swarm):
    return {each.reason for each in swarm.recorder.given_up if each.state == "refused"}


async def first_leader(swarm):
    assert await swarm.until(lambda: swarm.lives and len(swarm.chain()) >= 3, 120)
    return swarm.leader()


@pytest.mark.parametrize(("kind", "for_s"), [("memory", 90.0), ("driver", 50.0), ("grader", 40.0)])
def test_the_only_learner_blames_no_worker_for_its_outage(kind, for_s):
    async def program(swarm):
        await swarm.suffer(OwnFault(0.0, await first_leader(swarm), for_s, kind))
        ended_at = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(ended_at)[1] >= 8, 180, 2.0)
        assert not refusals(swarm)

    play(scenario(2, 1), program)


def test_a_worker_soon_says_that_its_leader_fails_at_the_first_step():
    async def program(swarm):
        swarm.places[0].own_faults.append("driver")
        assert await swarm.until(lambda: 1 in swarm.lives and swarm.lives[1].status().health, 300, 2.0)
        (problem,) = swarm.lives[1].status().health
        assert problem.code == "groups_wait" and "the leader's machine keeps failing" in problem.message

    play(scenario(2, 1), program)


@pytest.mark.parametrize(("kind", "tool_turns"), [("memory", 0), ("driver", 0), ("judge", 0), ("judge", 2)])
def test_the_lead_passes_over_broken_learners_to_the_healthy_one(kind, tool_turns):
    async def program(swarm):
        leader = await first_leader(swarm)
        broken = {leader, *(number for number, life in swarm.lives.items() if life.stores.leadership.stands_by())}
        (healthy,) = swarm.lives.keys() - broken
        for number in broken:
            swarm.places[number].own_faults.append(kind)
        assert await swarm.until(lambda: swarm.chain()[-1].node == healthy, 300, 2.0)
        assert not refusals(swarm)
        said = [line for line in swarm.recorder.lines if "leaves the lead" in line.event]
        assert said[0].node == leader and "this machine fails" in said[0].values["why"]

    play(scenario(3, 3, scorers=(0, 1, 2), tool_turns=tool_turns), program)


@pytest.mark.parametrize("reason", ["breaks_step", "learner_failed"])
@pytest.mark.parametrize("numbers", [{}, SLOW_STEPS], ids=["quick", "slow"])
def test_a_group_that_always_fails_is_refused_and_unseats_nobody(monkeypatch, reason, numbers):
    train, bad = LearnerScript._train, {}

    def failing(self, request):
        if request.step.parent.step >= 3:
            pairs = zip(request.step.group_ids, request.step.groups, strict=True)
            bad.update(
                []
                if bad
                else [(name, group) for name, group in pairs if group.worker == worker[0] and group.has_advantage][:1]
            )
            if bad.keys() & set(request.step.group_ids):
                raise MemoryError if reason == "learner_failed" else IndexError
        return train(self, request)

    worker = []
    monkeypatch.setattr(LearnerScript, "_train", failing)

    async def program(swarm):
        worker.append(swarm.places[2].peer)
        leader = await first_leader(swarm)
        assert await swarm.until(lambda: refusals(swarm), 300, 2.0)
        await asyncio.sleep(10)
        assert {(each.group, each.reason) for each in swarm.recorder.given_up} >= {(*bad, reason)}
        assert swarm.lives[leader].context.trust.standing(worker[0]).is_quarantined == (reason == "breaks_step")
        assert {version.manifest.version.term for version in swarm.chain()} == {swarm.lives[0].stores.leadership.term}

    play(scenario(3, 2, **numbers), program)


def test_a_leader_whose_trainer_is_killed_for_one_prompt_in_ten_steps_down():
    async def program(swarm):
        def answer(request):
            if isinstance(request, protocol.Train) and any(each.prompt_index % 10 == 0 for each in request.step.groups):
                swarm.lives[leader].learner._script = None
                raise ChildDied("ended", killed=True)
            return LearnerScript.answer(script, request)

        leader = await first_leader(swarm)
        script = swarm.lives[leader].learner._script
        script.answer = answer
        assert await swarm.until(lambda: swarm.leader() == 1 - leader, 400, 5.0)

    play(scenario(2, 2, **SLOW_STEPS), program)


def test_only_a_proven_workers_group_can_show_that_the_grader_is_broken(monkeypatch):
    score_groups, scored = ScriptedEnvironment.score_groups, set()

    async def differently_the_second_time(self, groups):
        results = await score_groups(self, groups)
        are_wrong = [group.counter in scored or len(scored) >= 3 for group in groups]
        scored.update(group.counter for group in groups)
        return tuple(
            zero_rewards(len(group.trajectories), "no") if is_wrong else result
            for group, result, is_wrong in zip(groups, results, are_wrong, strict=True)
        )

    monkeypatch.setattr(ScriptedEnvironment, "score_groups", differently_the_second_time)
    monkeypatch.setattr(Standing, "is_restricted", True)

    async def program(swarm):
        assert await swarm.until(lambda: len(scored) > 3, 120)
        await asyncio.sleep(20)
        assert not [line for line in swarm.recorder.lines if "could not be validated" in line.event]

    play(scenario(2, 1), program)


def test_a_grader_that_is_broken_from_the_start_blames_no_worker():
    async def program(swarm):
        await swarm.suffer(OwnFault(0.0, 0, 60.0, "grader"))
        ended_at = swarm.now
        assert await swarm.until(lambda: swarm.trained_by(ended_at)[1] >= 8, 180, 2.0)
        assert not refusals(swarm)

    play(scenario(2, 1), program)


def test_a_gradient_from_before_the_leaders_outage_is_no_evidence_against_a_member(monkeypatch):
    check = LearnerLoop._check

    async def program(swarm):
        has_checked = asyncio.Event()

        async def check_after_a_race(loop, unit):
            await loop._member.gradient_file(loop._versions.head_id, replace(unit, parts=()), loop._compute)
            swarm.places[swarm.leader()].own_faults.append("driver")
            has_checked.set()
            return await check(loop, unit)

        monkeypatch.setattr(LearnerLoop, "_check", check_after_a_race)
        assert await swarm.until(has_checked.is_set, 120)
        faults = swarm.lives[swarm.leader()].context.log.faults
        assert not await swarm.until(lambda: any(faults.of(place.peer) for place in swarm.places), 20)

    monkeypatch.setenv(FORCE_SHARING, "1")
    play(scenario(2, 2, committee=2, groups_per_step=2), program)
