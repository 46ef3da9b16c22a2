"""A step is shared only where that pays, and each group counts once, whatever the members do."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from p2prl.allocation.controller import Controller
from p2prl.allocation.delays import Delays
from p2prl.allocation.gradients import Estimate, Learner, assign_groups, batch_size, plan, with_samples
from p2prl.allocation.quota import Quota
from p2prl.allocation.screening import Candidate
from p2prl.allocation.supply import Queue, Supply
from p2prl.allocation.timings import Claim, Timings
from p2prl.learner.committee.round import Round
from tests.unit.allocation.test_supply import with_surplus

SIZES = {bytes([number]) * 32: 1.0 for number in range(24)}
EQUAL = Learner(1.0)


def estimate(*members, **more):
    return Estimate("me", {"me": EQUAL} | dict(zip("abcd", members, strict=False)), 1.0, **more)


def shares(chosen):
    return {peer: len(unit) for peer, unit in assign_groups(SIZES, chosen.learners).units.items()}


def test_shares_follow_speeds_and_links_and_a_useless_member_gets_none():
    chosen = plan(SIZES, estimate(Learner(2.0), Learner(1.0, 4.0, 2.0), Learner(30.0)))
    assert shares(chosen) == {"me": 12, "a": 6, "b": 6} and "c" not in chosen.learners


@pytest.mark.parametrize(
    "known",
    [
        estimate(),
        estimate(Learner(15.0)),
        estimate(Learner(1.0, 12.0, 9.0)),
        estimate(EQUAL, add_s=10.0),
        estimate(EQUAL, finish_s=10.0),
        estimate(EQUAL, supply_s=33.0),
    ],
    ids=["nobody", "slow card", "slow line", "slow decoding", "overruns", "few groups"],
)
def test_the_leader_steps_alone_where_sharing_does_not_pay(known):
    assert plan(SIZES, known) is None


def test_a_leader_that_barely_keeps_up_with_its_workers_shares():
    """Its own lone steps are most of the time between batches then."""
    assert plan(SIZES, estimate(EQUAL, supply_s=1.2 * sum(SIZES.values()))) is not None


def test_a_check_is_planned_beside_the_others_work():
    timings = Timings("me")
    current = Round("me", with_samples(plan(SIZES, estimate(*[EQUAL] * 3)), SIZES, "me", "a"), SIZES, timings, 0.0)
    first = {peer: len(current.assign(peer, 0.0)) for peer in ("me", "a", "b", "c")}
    assert first["a"] == 1 and first["me"] < first["b"]
    current.record_offer("a", 1.0)
    current.record_arrival("a", 1.0)
    assert len(current.assign("a", 1.0)) >= 4 and timings.token_s("a") == float("inf")


def test_a_member_that_keeps_failing_is_tried_ever_more_rarely():
    timings = Timings("me")
    assert timings.estimate({"a": Claim()}, 0.0) is None
    timings.record_lone_step(24, 24.0)
    trials = []
    for step in range(200):
        if plan(SIZES, timings.estimate({"a": Claim()}, 0.0)):
            trials.append(step)
            timings.record_failure("a")
        timings.after_step(())
    assert trials == [0, 4, 12, 28, 60, 124, 188]


def test_a_measurement_replaces_a_claim():
    timings = Timings("me")
    timings.record_lone_step(24, 24.0)
    claims = {"a": Claim(0.01, 2.0, 3.0)}
    assert timings.estimate(claims, 0.0).learners["a"] == Learner(1.0, 2.0, 3.0)
    timings.record_compute_time("a", 2, 8.0)
    timings.record_load_time("a", 6.0)
    timings.record_upload_time("a", 1.0)
    assert timings.estimate(claims, 1.0).learners["a"] == Learner(4.0, 5.0, 1.0)


def test_a_lone_step_is_estimated_with_its_optimiser_after_a_shared_one():
    timings = Timings("me")
    timings.record_lone_step(10, 40.0)  # a process's first step
    timings.record_compute_time("me", 5, 5.0)
    timings.record_optimiser_time(10, 5.0)
    assert timings.alone_token_s == 1.5


@pytest.mark.parametrize("members", ["", "a"], ids=["alone", "shared"])
@pytest.mark.parametrize(("pattern", "rises"), [((True,), False), ((True, False, False, False), True)])
def test_workers_generate_a_surplus_only_to_replace_groups_without_a_gradient(members, pattern, rises):
    controller = Controller(with_surplus("auto", committee=2, groups_per_step=12), "me", Delays())
    controller.timings.record_lone_step(24, 24.0)
    waiting = [Candidate(name, "a", varies) for name, varies in zip(SIZES, itertools.cycle(pattern))]
    quota = Quota(20.0, 1.0)
    for now in range(3):
        selection = controller.screen([*SIZES][:12], waiting, Queue({bytes([now]): 8}, len(waiting), True), now)
        controller.plan_step(SIZES, dict.fromkeys(members, Claim()), 0.0)
        controller.supply.end_cycle(0.0, now + 1)
        quota = controller.after_step(quota, selection, [1], 2, now + 1)
    assert (quota.proven > 20) == rises


@pytest.mark.parametrize(
    ("num_supplied", "varies", "waits"),
    [(24, False, True), (24, True, False), (0, False, False)],
    ids=["search", "full", "alone"],
)
def test_a_step_waits_for_groups_with_a_gradient_but_less_than_a_lone_leader_generates(num_supplied, varies, waits):
    controller = Controller(with_surplus("auto", groups_per_step=12), "me", Delays())
    waiting = [Candidate(name, "a", varies) for name in SIZES]
    queue = Queue(dict.fromkeys([*SIZES][:num_supplied], 8), len(waiting), True)
    controller.supply.observe(queue, 0.0)
    controller.supply.end_cycle(0.0, 10.0)
    controller.record_generation_time(20.0)
    assert [not controller.screen([*SIZES][:12], waiting, queue, now).batch for now in (11.0, 21.0)] == [waits, False]


@pytest.mark.parametrize(("num_found", "in_flight"), [(3, range(300, 600)), (0, range(600, 700))])
def test_a_crowd_is_asked_for_a_whole_search_after_one_short_batch_but_not_for_a_flood(num_found, in_flight):
    controller = Controller(with_surplus("auto", groups_per_step=12), "me", Delays())
    waiting = [Candidate(name, "a", name < num_found) for name in range(60)]
    selection = controller.screen(range(12), waiting, Queue(dict.fromkeys(range(60), 8), 60, True), 0.0)
    controller.supply.end_cycle(0.0, 1.0)
    assert round(100 * controller.after_step(Quota(0.3, 0.1), selection, [1], 100, 1.0).proven) in in_flight


def screened(surplus, pattern, num_steps):
    controller = Controller(with_surplus(surplus, groups_per_step=12), "me", Delays())
    waiting = [Candidate(name, "a", varies) for name, varies in zip(range(60), itertools.cycle(pattern))]
    for _ in range(num_steps):
        controller.supply.record_screening(controller.screen(range(12), waiting, Queue({}, 60, True), 0.0))
    return controller.supply


@pytest.mark.parametrize(("surplus", "is_capped"), [(4, True), ("auto", False)])
def test_the_leader_tells_a_lack_of_workers_from_the_recipes_cap(surplus, is_capped):
    supply = screened(surplus, [True] + [False] * 19, 4)
    assert (supply.is_capped, supply.lacks_gradients) == (is_capped, not is_capped)


def test_no_crowd_searches_a_task_where_nothing_teaches():
    assert [screened("auto", [False], num_steps).lacks_gradients for num_steps in (4, 80)] == [True, False]


def test_only_a_repeated_lack_of_groups_limits_the_supply():
    supply = Supply(with_surplus())
    for step, (lacked_s, starved_s) in enumerate([(0, 0), (0, 0), (0, 0), (10, 0), (10, 40)]):
        supply.observe(Queue({}, 0, False), 40 * step)
        supply.observe(Queue({}, 0, True), 40 * step + lacked_s)
        supply.end_cycle(0.0, 40 * step + 40)
        assert supply.starved_s == starved_s


@pytest.mark.parametrize(("surplus", "num_arriving", "shortage_s"), [(4, 9, 30 / 0.9), (4, 11, 0), (1, 9, 0)])
def test_a_shortage_lasts_until_workers_fill_the_batches(surplus, num_arriving, shortage_s):
    supply = Supply(with_surplus(surplus, groups_per_step=10))
    now = 0
    for step, lacked_s in enumerate([10] * 3 + [0] * 20):
        arrived = {bytes([step, number]): 8 for number in range(num_arriving)}
        supply.observe(Queue({}, 0, False), now)
        supply.observe(Queue(arrived, 10, True), now + lacked_s)
        now += lacked_s + 30
        supply.end_cycle(0.0, now)
    assert supply.shortage_s == pytest.approx(shortage_s)


@pytest.mark.parametrize(
    ("num_members", "member", "finish_s", "size"),
    [
        (0, EQUAL, 0, 8),
        (3, EQUAL, 0, 8),
        (3, EQUAL, 6, 28),
        (15, Learner(8), 0, 23),
        (48, EQUAL, 1, 32),
        (15, Learner(1, 40), 0, 8),
    ],
    ids=["alone", "more frequent steps", "fixed costs", "a group for each slow member", "the cap", "very slow lines"],
)
def test_a_shared_batch_has_the_size_that_learns_most_in_an_hour(num_members, member, finish_s, size):
    learners = {"me": EQUAL} | dict.fromkeys(map(str, range(num_members)), member)
    assert batch_size(1.0, Estimate("me", learners, 1.0 + finish_s / 8, finish_s=finish_s), 8, 32) == size


@pytest.mark.parametrize(("num_tokens", "took_s", "token_s"), [(1, 3.0, 1.0), (12, 40.0, 3.0)], ids=["small", "slow"])
def test_the_fixed_costs_of_a_small_unit_do_not_make_a_member_look_slow(num_tokens, took_s, token_s):
    timings = Timings("me")
    timings.record_lone_step(16, 16.0)
    timings.record_compute_time("me", 12, 12.0)
    timings.record_compute_time("a", num_tokens, took_s)
    member = timings.estimate({"a": Claim()}, 0.0).learners["a"]
    assert (member.token_s, member.delivery_s(num_tokens)) == pytest.approx((token_s, took_s))


TIMES = st.sampled_from([0.5, 1.0, 2.0, 5.0, 1000.0])


@settings(deadline=None, max_examples=60)
@given(st.lists(st.tuples(TIMES, TIMES, TIMES), min_size=1, max_size=4))
def test_each_group_counts_once_and_wrong_estimates_cost_at_most_half_a_lone_step(members):
    true = estimate(*(Learner(*times) for times in members)).learners
    current = Round("me", plan(SIZES, estimate(*[EQUAL] * len(members))), SIZES, Timings("me"), 0.0)
    done = []
    for now in (tick / 4 for tick in range(4 * 36)):
        for peer, learner in true.items():
            if unit := current.units.get(peer):
                if unit.offered_at is None and now >= unit.begun_at + unit.num_tokens * learner.token_s:
                    current.record_offer(peer, now)
                if unit.offered_at is not None and now >= unit.offered_at + learner.send_s:
                    current.record_arrival(peer, now)
                    done += unit.group_ids
            if peer not in current.units and now >= learner.ready_s:
                assert current.assign(peer, now) == current.assign(peer, now)
    assert current.is_over and sorted(done) == list(SIZES)
