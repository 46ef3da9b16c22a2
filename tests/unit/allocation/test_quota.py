"""The allowance of each worker follows what the learner can use, and nothing is drawn in vain."""

import math
import random
from statistics import fmean

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.traffic.scale import LEARNING, NETWORK
from p2prl.allocation.delays import Delays
from p2prl.allocation.demand import Demand, QueueState, after_step
from p2prl.allocation.quota import InFlightSlots, Quota, cap_from_versions, initial_quota, member_cap
from p2prl.allocation.supply import Cycle
from p2prl.recipe.sections import LearnerSection
from p2prl.records import Lease, PartReceipt, Version
from p2prl.trust.reputation import short_peer_hash
from tests import factories
from tests.sim.memory_transport import Conditions
from tests.sim.scenarios import Learning, Pace, Scenario
from tests.sim.swarm import run

LEARNER = LearnerSection(groups_per_step=32, max_age=16, max_in_flight=32)


def lease(*allowed: int) -> Lease:
    return Lease(1, "12D3KooWa", 0, Version(0, 0, bytes(32)), bytes(32), 0, 0, "", False, *allowed)


@given(st.builds(Quota, st.floats(1e-3, 1e5), st.floats(1e-3, 1e5)))
def test_a_lease_carries_it(quota: Quota) -> None:
    assert Quota.of(lease(*quota.in_lease()))[:2] == pytest.approx(quota[:2], abs=5e-4)


def test_a_lease_without_quotas_sets_no_limit() -> None:
    assert Quota.of(lease()) == Quota(math.inf, math.inf)
    assert Quota(math.inf, math.inf).in_lease() == (0, 0)


def test_a_small_swarm_has_what_the_recipe_allows() -> None:
    assert initial_quota(LEARNER, 2).proven == LEARNER.max_in_flight
    assert initial_quota(LEARNER, 1000).proven == pytest.approx(0.096)


@given(st.floats(-32, 5000), st.floats(-32, 5000), st.floats(0, 64), st.integers(1, 1000))
def test_it_falls_only_where_groups_are_to_spare(spare: float, before: float, age: float, max_age: int) -> None:
    after = after_step(1.0, QueueState(spare, before, 32, age), max_age)
    assert 0.5 <= after <= 1.5
    assert after >= 1.0 or spare > 0


def test_it_falls_where_groups_come_in_bursts_and_never_run_out() -> None:
    demand, quota = Demand(LEARNER, Delays()), Quota(12.0, 1.0)
    cycles = []
    for num_usable in [190, 158, 126, 94, 62] * 10:
        cycles.append(Cycle(num_usable, 0))
        quota = demand.after_step(quota, cycles[-4:], [6] * 32, 8, 32)
    assert quota.proven < 10.0


def test_expired_groups_lower_it_unless_the_learner_lacks_groups() -> None:
    assert (
        after_step(1.0, QueueState(17, 17, 32, 3, expired=8), 16)
        < 0.95
        < after_step(1.0, QueueState(17, 17, 32, 3), 16)
    )
    assert after_step(1.0, QueueState(-1, -1, 32, 3, expired=1000), 16) >= 1.0


def test_it_rises_fast_while_the_learner_waits_unless_groups_grow_too_old() -> None:
    waits = QueueState(-32, -32, 32, age=3, waited=2.0)
    assert (
        after_step(1.0, waits, max_age=64) > 1.4 > after_step(1.0, msgspec.structs.replace(waits, waited=0.0), 64) > 1
    )
    assert after_step(1.0, waits, max_age=4) == 1.0


def test_it_does_not_rise_again_for_groups_that_were_drawn_before_its_last_rise() -> None:
    demand, allowed = Demand(LEARNER, Delays()), [Quota(1.0, 1.0)]
    for _ in range(4):
        allowed.append(demand.after_step(allowed[-1], [Cycle(0, 0, 5.0, 6.0)] * 2, [2] * 32, 8, 32))
    assert [each.proven for each in allowed] == [1.0, 1.5, 1.75, 1.75, 2.625]


@pytest.mark.parametrize(
    ("changes", "is_read"),
    [({}, True), ({"learner": 1}, False), ({"version": Version(0, 0, bytes(32))}, False), ({"metrics": {}}, False),
     ({"metrics": {"allowance": math.nan, "new_allowance": 1.0}}, False)],
)  # fmt: skip
def test_a_manifest_of_the_leader_carries_it_until_the_next_lease(changes: dict, is_read: bool) -> None:
    told = msgspec.structs.replace(lease(), leader=factories.identity(0).peer_id)
    head = factories.manifest(**{"learner": 0, "metrics": Quota(2.5, 0.125).in_metrics()} | changes)
    assert Quota.since(told, head) == (Quota(2.5, 0.125) if is_read else None)


def test_it_rises_while_no_group_comes_at_all() -> None:
    demand, quota, wait_s = Demand(LEARNER, Delays()), Quota(1e-9, 1e-9), LEARNER.longest_wait_s
    for number in range(20):
        quota = demand.after_wait(quota, wait_s, number * (wait_s + 1)) or quota
    assert quota[:2] == (LEARNER.max_in_flight,) * 2
    assert not any(demand.after_wait(quota, wait_s / 2, 1e6 + number * wait_s) for number in range(9)), "some came"


def test_new_keys_change_only_their_own_allowance() -> None:
    def allowed(num_new: int) -> Quota:
        demand, quota = Demand(LEARNER, Delays()), Quota(2.0, 1.0)
        for _ in range(50):
            quota = demand.after_step(quota, [Cycle(40, num_new)], [2] * 32, 8, 32)
        return quota

    crowded, calm = allowed(num_new=4000), allowed(num_new=8)
    assert crowded.proven == calm.proven
    assert crowded.new < 0.01 < calm.new


@pytest.mark.parametrize("allowed", [0.05, 0.5, 1.0, 2.4])
def test_a_maker_has_as_many_in_flight_on_average_as_it_is_allowed(allowed: float) -> None:
    draw = random.Random(7)

    def mean_in_flight(places: InFlightSlots) -> float:
        ends: list[float] = []
        seen = []
        for tenths in range(20_000):
            now = tenths / 10
            ends = [end for end in ends if end > now]
            ends += [now + draw.uniform(2, 8) for _ in range(places.now(allowed, len(ends), now) - len(ends))]
            seen.append(len(ends))
        return fmean(seen)

    found = fmean(mean_in_flight(InFlightSlots(draw.random())) for _ in range(10))
    assert found == pytest.approx(allowed, rel=0.1)


@pytest.mark.slow
def test_ten_times_more_samplers_than_the_learner_can_take_draw_little_in_vain() -> None:
    """10 nodes could draw 20 groups a second; a step takes 8 in 4 seconds."""
    learning = Learning(groups_per_step=8, max_age=16, max_in_flight=32)
    pace = Pace(generate_s=4.0, step_s=4.0)
    trace = run(Scenario(10, 160.0, 1, Conditions(0.04, 0.03), (), pace, learning))
    assert trace.in_vain < 0.05
    assert sum(len(end.waiting) for end in trace.ends) < 6 * len(trace.chain[-1].groups)
    assert len(trace.trained) > 0.9 * learning.groups_per_step * (160 - 10) / pace.step_s, (
        "slower than one busy learner"
    )


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_100_samplers_draw_little_in_vain() -> None:
    """100 nodes could draw 200 groups a second; a step takes 32 in 1.6 seconds. Groups grow too old within the run."""
    scenario = Scenario(100, 120.0, 1, NETWORK, (), Pace(generate_s=4.0, step_s=1.6), LEARNING, num_learners=4)
    trace = run(scenario)
    print(f"{trace.in_vain:.1%} of {trace.groups.made} groups were drawn in vain, in {len(trace.chain)} versions")
    assert trace.in_vain < 0.05
    assert sum(len(end.waiting) for end in trace.ends) < 6 * len(trace.chain[-1].groups)
    late = [step for step in trace.chain if step.at > 40.0]
    num_teaching = sum(len(step.groups) - step.num_equal for step in late)
    # Without a search, at most half of the pairs of completions would differ in their rewards.
    assert num_teaching > 0.9 * LEARNING.groups_per_step / 2 * 80.0 / 1.6, "slower than one busy learner"


def test_members_divide_the_groups_in_flight_by_their_speed_and_other_workers_have_no_cap():
    speeds = {"fast": 300, "slow": 99, "crawling": 1}
    caps = [member_cap(peer, speeds, 16) for peer in (*speeds, "volunteer")]
    assert caps == pytest.approx([27.0, 8.91, 6.0, float("inf")])


@pytest.mark.parametrize(
    ("workers", "since_s", "cap"),
    [("abc", 15.0, 12.0), ("a", 15.0, 36.0), ("abc", 50.0, float("inf"))],
    ids=["all generate", "the others only train", "the others have left"],
)
def test_the_cap_never_keeps_a_batch_from_filling(workers, since_s, cap):
    parts = tuple(PartReceipt(peer, bytes(32), 1, speed=100) for peer in "abc")
    head = factories.manifest(1, parts=parts, workers=tuple(map(short_peer_hash, workers)), metrics={"wall_s": 10.0})
    assert cap_from_versions("a", [head], LearnerSection(groups_per_step=16), since_s) == pytest.approx(cap)
