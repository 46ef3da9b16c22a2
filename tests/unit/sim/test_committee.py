"""Whole nodes of a committee in virtual time: deaths, a change of leader, strangers, liars."""

import itertools
from typing import Any

import pytest

from p2prl.learner.committee.checks import PROBATION, GradientChecks
from p2prl.learner.committee.member import CommitteeMember
from p2prl.step_records import StepInput
from p2prl.trainer.parallel.messages import WorkUnit
from tests.sim import scripted_ports
from tests.sim.invariants import broken
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import LEADER, Event, Kill, Learning, Pace, Restart, Scenario, Silence
from tests.sim.swarm import run
from tests.sim.trace import Trace

SPEEDS = (1.0, 0.6, 0.6, 0.6)  # node 0 leads first
PACE = Pace(speeds=SPEEDS, lot_group_s=0.5, step_s=0.3)


def four(
    duration_s: float,
    *events: Event,
    pace: Pace = PACE,
    size: int = 4,
    members: Any = "roster",
    group_size: int = 2,
    **more: Any,
) -> Trace:
    learning = Learning(
        group_size, max_in_flight=16, committee=size, members=members, longest_wait_s=30.0, batch_growth=1
    )
    trace = run(Scenario(4, duration_s, 1, events=events, pace=pace, learning=learning, **more))
    assert broken(trace) == ()
    return trace


def gaps(trace: Trace, since: float) -> list[float]:
    return [after.at - before.at for before, after in itertools.pairwise(trace.chain) if after.at > since]


def learners(trace: Trace, since: float = 0.0) -> set[int]:
    return {node for step in trace.chain if step.at > since for node in step.shares}


@pytest.mark.slow
@pytest.mark.parametrize("event", [Kill(30.0, 2), Silence(30.0, 2, 100.0)], ids=["killed", "hangs"])
def test_a_member_that_falls_costs_a_lot_and_five_seconds(event: Event) -> None:
    trace = four(50.0, event)
    usual_s, lot_s = min(gaps(trace, 20.0)), 3 * PACE.lot_group_s / SPEEDS[2]
    assert usual_s < 16 * PACE.lot_group_s / 1.5
    assert max(gaps(trace, 30.0)) <= usual_s + lot_s + 5
    assert learners(trace) == {0, 1, 2, 3} and learners(trace, 36.0) == {0, 1, 3}


@pytest.mark.slow
def test_all_members_die_at_once_and_come_back() -> None:
    events = [kind(at, node) for kind, at in ((Kill, 20.0), (Restart, 25.0)) for node in (1, 2, 3)]
    trace = four(90.0, *events, conditions=Conditions(loss=0.03))
    assert learners(trace, 45.0) == {0, 1, 2, 3}


@pytest.mark.slow
def test_each_next_leader_has_a_recent_optimiser() -> None:
    trace = four(95.0, Kill(35.0, LEADER), Kill(75.0, LEADER))
    _, second, third = (next(turn) for _, turn in itertools.groupby(trace.chain, lambda step: step.learner))
    assert second.optimiser_steps >= max(2, second.step - 6)
    assert third.optimiser_steps > second.optimiser_steps  # it was no standby at first


@pytest.mark.slow
@pytest.mark.parametrize(("members", "wanted"), [("roster", {0, 1}), ("any", {0, 1, 2, 3})])
def test_strangers_compute_parts_where_the_recipe_lets_them(members: str, wanted: set[int]) -> None:
    trace = four(60.0 if members == "any" else 28.0, members=members, num_learners=2)
    assert learners(trace) == wanted
    for stranger in wanted - {0, 1}:
        checks = [checked for step in trace.chain for node, checked in step.parts if node == stranger]
        assert len(checks) > 2 and all(checks[:PROBATION])


@pytest.mark.slow
def test_a_liar_is_in_no_version_and_no_member_can_frame_a_maker() -> None:
    trace = four(35.0, pace=Pace(speeds=(2.0, 1.0, 0.5, 0.2), lot_group_s=0.2, liars=(1,)), size=2, group_size=8)
    assert learners(trace) == {0, 2}, "the liar has lost its seat"
    assert "unlikely_draws" not in trace.groups.refused


def test_a_maker_is_blamed_for_a_group_that_a_member_computed(monkeypatch: pytest.MonkeyPatch) -> None:
    """The member's part would not be checked otherwise."""
    false: list[bytes] = []
    honest = scripted_ports.log_ratios

    def log_ratios(unit: StepInput, lies: bool = False) -> tuple[tuple[float, ...], ...]:
        return tuple(
            (30.0, 0.0) if name in false else each for name, each in zip(unit.group_ids, honest(unit), strict=True)
        )

    async def deliver(helper: CommitteeMember, unit: WorkUnit, *more: Any) -> None:
        groups = await helper.fetch(helper._leadership.leader, unit.group_ids)
        if not false and groups[0].worker != helper._leadership.leader:
            false.append(unit.group_ids[0])
        await delivers(helper, unit, *more)

    delivers = CommitteeMember._deliver
    monkeypatch.setattr(CommitteeMember, "_deliver", deliver)
    monkeypatch.setattr(scripted_ports, "log_ratios", log_ratios)
    monkeypatch.setattr("p2prl.learner.committee.checks.FIRST_PARTIALS", 0)
    monkeypatch.setattr("p2prl.learner.committee.checks.CHECKED_SHARE", 1e-9)
    monkeypatch.setattr(GradientChecks, "has_matched", lambda checks, peer: True)
    trace = four(30.0, num_versions=4)
    (found,) = (step for step in trace.chain if false[0].hex() in step.groups)
    assert any(checked for _, checked in found.parts)
    later = {trace.groups.workers[name] for step in trace.chain[found.step :] for name in step.groups}
    assert later and trace.groups.workers[false[0].hex()] not in later


@pytest.mark.slow
@pytest.mark.parametrize("more", [{}, {"num_learners": 2}], ids=["friends", "strangers"])
def test_members_compute_with_the_warm_start_as_their_kl_reference(monkeypatch: pytest.MonkeyPatch, more: Any) -> None:
    references = set()
    compute = scripted_ports.LearnerScript._compute

    def recording(trainer: scripted_ports.LearnerScript, *arguments: Any) -> None:
        references.add(trainer._reference)
        compute(trainer, *arguments)

    monkeypatch.setattr(scripted_ports.LearnerScript, "_compute", recording)
    learning = Learning(
        max_in_flight=16, committee=4, members="any", batch_growth=1, num_demonstrations=4, has_kl_penalty=True
    )
    events = (Kill(2.0, 3), Restart(40.0, 3))  # This member misses the warm start.
    trace = run(Scenario(4, 110.0, 1, events=events, pace=PACE, learning=learning, **more))
    assert broken(trace) == () and learners(trace) == {0, 1, 2, 3}
    assert len(references) == 1 and b"" not in references


def test_the_next_leader_of_a_single_learner_has_a_recent_optimiser() -> None:
    learning = Learning(groups_per_step=2, max_in_flight=8, committee=1)
    scenario = Scenario(2, 35.0, 1, events=(Kill(27.0, LEADER),), learning=learning)
    trace = run(scenario)
    first = next(step for step in trace.chain if step.term > trace.chain[0].term)
    assert broken(trace) == () and first.step > 15 and first.step - 7 <= first.optimiser_steps <= first.step


@pytest.mark.slow
@pytest.mark.parametrize(("generate_s", "wanted"), [(0.1, {0, 1, 2, 3}), (12.0, {0})], ids=["piling up", "starving"])
def test_members_with_one_gpu_learn_only_while_groups_wait(generate_s: float, wanted: set[int]) -> None:
    pace = Pace(speeds=SPEEDS, lot_group_s=0.2, generate_s=generate_s, has_gpu=True)
    trace = four(400.0, pace=pace, num_versions=10)
    assert learners(trace, trace.chain[4].at) == wanted
