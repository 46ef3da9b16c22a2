"""How a step's work is divided: each group counts once, whoever dies, and fast learners are not held up by slow ones."""

import itertools

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.swarms.learners import GROUPS, LEADER, MODELS, SPEEDS, Lines, modelled, race
from p2prl.learner.committee.leader import IDLE_S, REVIEW_S, CommitteeMembers
from p2prl.learner.committee.scheduler import MAX_UNFINISHED, UNIT_S, WorkScheduler

PEERS = st.sampled_from("bcdefgh")


@settings(deadline=None, max_examples=25)
@given(
    st.dictionaries(PEERS, st.floats(2000, 50_000)), st.dictionaries(PEERS, st.floats(0, 30)), st.floats(2000, 50_000)
)
def test_each_group_is_in_one_lot_and_each_lot_is_done(
    speeds: dict[str, float], dead: dict[str, float], mine: float
) -> None:
    scheduler = WorkScheduler(LEADER)
    race(scheduler, speeds | {LEADER: mine}, 0.0, dead=dead)
    assert sorted(group for unit in scheduler.units for group in unit) == list(GROUPS)
    assert all(work.done_by in work.begun for work in scheduler.units.values())


@pytest.mark.parametrize(
    ("shares", "mbit", "gain"),
    [
        (SPEEDS, 100, 1.5),
        (SPEEDS, 10, 1.4),
        (SPEEDS * 4, 100, 2.9),
        (SPEEDS * 4, 10, 2.7),
        ((1, 0.01), 10, 0.97),
        ((1, 1), 1, 0.97),
    ],
)
def test_unequal_learners_against_the_fastest_alone(shares: tuple[float, ...], mbit: int, gain: float) -> None:
    assert modelled(MODELS[0], shares, mbit, 8) >= gain * modelled(MODELS[0], (1,), mbit, 1)


@pytest.mark.long
@pytest.mark.parametrize("mbit", [10, 100])
def test_no_added_member_makes_it_slower(mbit: int) -> None:
    rates = [modelled(MODELS[0], (SPEEDS * 4)[:size], mbit) for size in range(1, 17)]
    assert min(more / fewer for fewer, more in itertools.pairwise(rates)) >= 0.97, rates


def test_no_groups_are_kept_for_a_learner_that_came_too_late_the_last_time() -> None:
    scheduler, speeds = WorkScheduler(LEADER), {LEADER: 6400.0, "b": 6400.0}  # a second for each of the 32 groups
    now = race(scheduler, speeds, race(scheduler, speeds, 0.0))
    now = race(scheduler, speeds, now, Lines(joins_s=31.5))
    scheduler.begin(GROUPS, {}, now)
    first = scheduler.ask(LEADER, now)
    assert 2 * len(first) == len(GROUPS), "the first of two lots, which have all groups"


@pytest.mark.parametrize("after_s", [1.0, 20.0, 45.0])
def test_a_learner_that_dies_costs_its_lot(after_s: float) -> None:
    scheduler, speeds = WorkScheduler(LEADER), dict[str, float].fromkeys((LEADER, *"bcd"), 1000.0)
    first = race(scheduler, speeds, 0.0)
    second = race(scheduler, speeds, first)
    assert race(scheduler, speeds, second, dead={"d": second + after_s}) - second <= second - first + UNIT_S + 5


def test_the_lot_of_a_learner_that_answers_and_never_delivers_is_given_twice() -> None:
    scheduler = WorkScheduler(LEADER)
    began = race(scheduler, {LEADER: 1000.0, "b": 1000.0}, 0.0)
    assert race(scheduler, {LEADER: 1000.0, "b": 1e-3}, began) - began <= sum(GROUPS.values()) / 1000 + 5


def test_a_learner_cannot_hoard_lots_or_offer_those_of_others() -> None:
    scheduler = WorkScheduler(LEADER)
    scheduler.begin(GROUPS, {}, 0.0)
    for number in range(MAX_UNFINISHED):
        unit = scheduler.ask("b", 10.0 * number)
        assert scheduler.ask("b", 10.0 * number) == unit and not scheduler.offer("c", unit, 1.0)
        assert scheduler.offer("b", unit, 10.0 * number + 10) and not scheduler.offer("b", unit, 50.0)
    assert scheduler.ask("b", 50.0) == ()
    scheduler.drop("b")
    assert scheduler.ask("b", 50.0) == () and not scheduler.units


def test_seats_go_to_the_ablest_peers_that_deliver() -> None:
    seats = CommitteeMembers(2)

    def members(ranked: str, now: float) -> str:
        seats.fill(ranked, seats.members, now)
        return "".join(seats.members)

    assert [members("bcd", 0.0), members("abcd", 1.0), members("abcd", REVIEW_S)] == ["bc", "bc", "ab"]
    seats.after_step("b", IDLE_S, 0.0)
    assert members("abcd", 2 * REVIEW_S) == "bc"
    assert members("acd", 2 * REVIEW_S) == "cd"


@pytest.mark.parametrize("waited_s", [0.0, 3.0], ids=["enough groups", "a shortage"])
@pytest.mark.parametrize(("delivered", "seated"), [("ab", "ab"), ("b", "bc")])
def test_a_demoted_member_keeps_its_seat_if_it_delivers_again(waited_s, delivered, seated):
    seats = CommitteeMembers(2)
    seats.fill("abc", (), 0.0)
    for _ in range(3):
        seats.after_step("ab", 10.0, waited_s)
    seats.demote("a")
    seats.after_step(delivered, 10.0, waited_s)
    seats.fill("abc", seats.members, REVIEW_S)
    assert seats.members == tuple(seated)


def test_members_draw_while_the_leader_starves_and_learn_while_groups_wait() -> None:
    seats, learning = CommitteeMembers(2), []
    seats.fill("ab", (), 0.0)
    for waited_s in (5.0, 5.0, 5.0, 0.0, 1.0, 0.0):
        seats.after_step("ab", 10.0, waited_s)
        learning.append(sum(seats.gets_work(peer, stops_sampling=True) for peer in "ab"))
        assert seats.gets_work("b", stops_sampling=False) and not seats.gets_work("c", stops_sampling=False)
    assert learning == [1, 0, 0, 1, 1, 2]
