"""Fifty real nodes under virtual time: loss, churn, a partition, dead and silent leaders. Nothing admitted is lost."""

import asyncio
import itertools
import os
import subprocess
import sys
from pathlib import Path

import pytest

from benchmarks.traffic import scale
from tests.sim.event_loop import VirtualLoop
from tests.sim.invariants import broken, disturbed
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import (
    LAST,
    LEADER,
    Event,
    Heal,
    Join,
    Kill,
    Learning,
    Leave,
    Pace,
    Partition,
    Rest,
    Restart,
    Scenario,
    Silence,
)
from tests.sim.swarm import run, simulate
from tests.sim.trace import Trace

LOSSY = Conditions(latency_s=0.04, jitter_s=0.03, loss=0.03, duplicate=0.02)
# A learner that takes more than is made: what it leaves out is then lost, not waiting its turn.
HUNGRY = Learning(groups_per_step=48, longest_wait_s=2.0)
SLOW_ENGINE = Pace(generate_s=4.0)


def fifty(duration_s: float, *events: Event, seed: int = 1) -> Trace:
    scenario = Scenario(50, duration_s, seed, LOSSY, tuple(sorted(events, key=at)), SLOW_ENGINE, HUNGRY)
    return run(scenario)


def few(
    duration_s: float,
    *events: Event,
    seed: int = 1,
    nodes: int = 7,
    pace: Pace = Pace(generate_s=2.0),
    conditions: Conditions = LOSSY,
    longest_wait_s: float = 2.0,
) -> Trace:
    learning = Learning(groups_per_step=8, longest_wait_s=longest_wait_s)
    scenario = Scenario(nodes, duration_s, seed, conditions, events, pace, learning)
    return run(scenario)


def at(event: Event) -> float:
    return event.at


def untrained(trace: Trace) -> list[str]:
    """Groups taken from under a learner whose workers live, and that no learner took up again."""
    alive = {end.node for end in trace.ends if end.alive}
    left = sorted(disturbed(trace) - trace.used)
    return [group for group in left if trace.groups.workers.get(group) in alive]


def moves_on(trace: Trace, until: float, within_s: float = 8.0) -> bool:
    """A version was published in the last seconds."""
    return until - trace.chain[-1].at < within_s


@pytest.mark.slow
def test_fifty_nodes_with_loss_and_churn_stay_on_one_chain() -> None:
    churn = [
        event
        for number, node in enumerate((11, 23, 31, 42, 7, 19))
        for event in (Kill(12.0 + 1.5 * number, node), Restart(16.0 + 1.5 * number, node))
    ]
    trace = fifty(42.0, Kill(16.6, LEADER), Join(14.0, 49), Leave(17.0, 5), Restart(24.0, 5), *churn)
    assert broken(trace) == ()
    assert sum(end.alive for end in trace.ends) >= 49  # The killed leader may be one of those that restart.
    assert all(end.behind is not None and end.behind <= 1 for end in trace.ends if end.alive)
    assert len(trace.chain) >= 8
    assert moves_on(trace, 42.0)
    leaders = [fall for fall in trace.falls if fall.led]
    assert leaders
    assert all(fall.recovered_s is not None and fall.recovered_s < 15 for fall in leaders)
    assert any(fall.waiting for fall in leaders), "no leader died with groups in its buffer: this shows nothing"
    assert untrained(trace) == []
    assert trace.groups.refused == {}


@pytest.mark.slow
def test_of_a_swarm_of_fifty_cut_in_two_one_chain_wins_and_the_losers_groups_are_trained_on() -> None:
    trace = fifty(56.0, Partition(12.0, tuple(range(20))), Heal(23.0), seed=2)
    assert broken(trace) == ()
    lost_branch = [step for step in trace.steps if not step.on_chain]
    assert lost_branch, "only one side trained: the scenario shows nothing"
    assert all(end.behind is not None and end.behind <= 1 for end in trace.ends)
    assert moves_on(trace, 56.0)
    assert sum(len(step.groups) for step in lost_branch) > 20
    assert untrained(trace) == []
    assert trace.groups.refused == {}, "drawn under the branch that lost, and refused instead of placed"


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_after_the_leaders_death_the_next_version_comes_within_15_s(seed: int) -> None:
    trace = few(40.0, Kill(14.0, LEADER), Restart(22.0, LAST), seed=seed)
    assert broken(trace) == ()
    (fall,) = trace.falls
    assert fall.led
    after = next(step for step in trace.chain if step.at > fall.at and step.learner != fall.node)
    assert after.at - fall.at < 15
    assert fall.recovered_s is not None
    assert fall.recovered_s < 15
    assert untrained(trace) == []
    ended = trace.ends[fall.node]
    assert ended.alive
    assert ended.behind is not None, "the killed node did not come back as a follower"


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [2, 7])
def test_a_leader_that_rests_hands_over_at_once(nodes: int) -> None:
    """With losses its last lease could be lost, and a long wait for groups would look like one for the lease's end."""
    trace = few(45.0, Rest(20.0, LEADER, 12.0), nodes=nodes, conditions=Conditions(), longest_wait_s=1.0)
    assert broken(trace) == () and trace.faults == ()
    (fall,) = trace.falls
    later = [step for step in trace.chain if step.at > fall.at]
    first = later[1] if later[0].learner == fall.node else later[0]  # The leader ends a step that is under way.
    assert first.learner != fall.node and first.at - fall.at < 3, "longer than for a lease that ends"
    assert untrained(trace) == []
    assert trace.ends[fall.node].behind in (0, 1), "the paused node did not come back"  # a version may just have come


@pytest.mark.slow
def test_a_leader_that_came_back_cold_does_not_displace_the_warm_standby() -> None:
    """Learners take 30 s to start: the second death must not cost that time."""
    events = (Kill(70.0, LEADER), Restart(75.0, LAST), Kill(110.0, LEADER))
    pace = Pace(generate_s=2.0, learner_start_s=30.0)
    trace = few(125.0, *events, pace=pace)
    assert broken(trace) == ()
    assert [fall.led and (fall.recovered_s or 99) < 12 for fall in trace.falls] == [True, True]


@pytest.mark.parametrize(
    ("nodes", "max_s"),
    [pytest.param(10, 5.0, marks=pytest.mark.slow), pytest.param(1000, 10.0, marks=pytest.mark.long)],
)
@pytest.mark.timeout(7200)
def test_the_warm_standby_makes_the_next_version_within_seconds(nodes: int, max_s: float) -> None:
    """Learners take 30 s to start, and 0.8 s for a step. A crowd begins only after the leader has called some of it."""
    at = scale.WARM_UP_S
    scenario = Scenario(
        nodes, at + max_s, 1, scale.NETWORK, (Kill(at, LEADER),), scale.STATES["tiny model"], scale.LEARNING,
        stagger_s=0.01, num_learners=scale.NUM_LEARNERS,
    )  # fmt: skip
    trace = run(scenario)
    (fall,) = trace.falls
    print(f"the next version came {trace.takeover_s(fall)} s after the leader's death")
    assert fall.led and trace.chain[0].at < fall.at and (trace.takeover_s(fall) or max_s) < max_s
    assert len({step.term for step in trace.chain}) == 2, "one death, one new leader"


@pytest.mark.slow
def test_engine_and_learner_take_turns_on_a_gpu() -> None:
    """The scripted learner fails beside an engine that is awake. A new leader must take turns too."""
    trace = few(40.0, Kill(15.0, LEADER), Restart(20.0, LAST), nodes=4, pace=Pace(generate_s=1.0, has_gpu=True))
    assert broken(trace) == () and trace.faults == ()
    assert moves_on(trace, 40.0) and len(trace.chain) > 5
    assert {trace.groups.workers[group] for group in trace.trained} == {0, 1, 2, 3}


def test_a_learner_that_hears_of_the_founders_roster_after_its_start_takes_turns_too() -> None:
    pace = Pace(generate_s=1.0, has_gpu=True)
    trace = run(Scenario(2, 25.0, 1, events=(Leave(5.0, 0),), pace=pace, num_learners=2))
    assert trace.faults == () and any(step.learner == 1 for step in trace.steps)


@pytest.mark.slow
def test_a_silent_leader_is_replaced_and_follows_when_it_is_back() -> None:
    trace = few(50.0, Silence(12.0, LEADER, 12.0))
    assert broken(trace) == ()
    (fall,) = trace.falls
    assert fall.led
    assert fall.recovered_s is not None
    assert fall.recovered_s < 15
    assert trace.ends[fall.node].behind is not None
    assert moves_on(trace, 50.0)
    assert untrained(trace) == []


@pytest.mark.slow
def test_a_node_that_led_alone_comes_back_and_ruins_nothing() -> None:
    """Cut off, it wins a higher term from nobody but itself; back again, it must take up the better chain first."""
    trace = few(45.0, Silence(9.0, 1, 11.0), nodes=10)
    assert broken(trace) == ()
    before = [step for step in trace.steps if step.at < 20.0]
    assert len(before) > 3
    assert all(step.on_chain for step in before), "versions of the many were thrown away for those of one"


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2])
def test_a_leader_whose_branch_lost_yields_to_the_one_whose_versions_it_follows(seed: int) -> None:
    trace = few(40.0, Partition(12.0, (5,)), Heal(23.5), seed=seed, nodes=6)
    assert any(not step.on_chain and step.learner == 5 for step in trace.steps), "node 5 led nobody: this shows nothing"
    assert len({step.learner for step in trace.chain if step.at > 30.0}) == 1
    assert moves_on(trace, 40.0)
    assert broken(trace) == ()


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.slow
def test_a_learner_that_follows_slowly_is_never_asked_for_a_step_on_what_it_does_not_hold(seed: int) -> None:
    events = (Kill(12.0, LEADER), Restart(16.0, LAST), Partition(18.0, (1, 2, 3)), Heal(26.0))
    pace, learning = Pace(generate_s=1.0, follow_s=1.5, step_s=0.5), Learning(groups_per_step=4, longest_wait_s=2.0)
    trace = run(Scenario(7, 50.0, seed, LOSSY, events, pace, learning))
    assert broken(trace) == ()


@pytest.mark.slow
def test_the_last_node_goes_on_alone() -> None:
    trace = few(40.0, *(Kill(10.0 + node, node) for node in range(6)))
    assert broken(trace) == ()
    assert [end.node for end in trace.ends if end.alive] == [6]
    assert trace.chain[-1].learner == 6
    assert moves_on(trace, 40.0)


@pytest.mark.slow
def test_ages_count_versions_between_drawing_and_training() -> None:
    trace = few(30.0)
    assert trace.chain[0].age_max == 0
    assert any(step.age_max > 0 for step in trace.chain)
    assert all(step.age_mean <= step.age_max <= 64 for step in trace.chain)


@pytest.mark.slow
def test_same_seed_same_trace_other_seed_other_trace() -> None:
    events = (Kill(9.0, LEADER), Restart(14.0, LAST), Partition(16.0, (0, 1)), Heal(20.0))
    one, again, other = few(25.0, *events, seed=5), few(25.0, *events, seed=5), few(25.0, *events, seed=6)
    assert one.num_messages > 500
    assert one == again
    assert one.digest != other.digest


@pytest.mark.slow
def test_the_trace_does_not_depend_on_this_process() -> None:
    script = (
        "from tests.sim.scenarios import Kill, LEADER, Restart, LAST, Scenario\n"
        "from tests.sim.swarm import run\n"
        "scenario = Scenario(6, 26.0, 3, events=(Kill(10.0, LEADER), Restart(14.0, LAST)))\n"
        "trace = run(scenario)\n"
        "print(len(trace.chain), trace.digest)"
    )
    runs = [
        subprocess.run(
            [sys.executable, "-c", script],
            env={**os.environ, "PYTHONHASHSEED": seed},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        ).stdout
        for seed in ("1", "2")
    ]
    assert runs[0] == runs[1]
    assert int(runs[0].split()[0]) > 2


@pytest.mark.slow
def test_terms_and_steps_of_the_chain_never_fall(tmp_path: Path) -> None:
    async def program() -> Trace:
        events = (Kill(12.0, LEADER), Kill(22.0, LEADER))
        learning = Learning(groups_per_step=4, longest_wait_s=2.0)
        return await simulate(Scenario(6, 35.0, 4, LOSSY, events, learning=learning), tmp_path)

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        trace = runner.run(program())
    pairs = list(itertools.pairwise(trace.chain))
    assert len(pairs) > 5
    assert all(later.step == earlier.step + 1 and later.term >= earlier.term for earlier, later in pairs)
    assert len({step.term for step in trace.chain}) == 3
