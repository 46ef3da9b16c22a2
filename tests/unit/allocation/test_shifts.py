"""Which volunteers the leader calls and releases."""

import math
from collections import Counter

import pytest

from p2prl.allocation import shifts
from p2prl.allocation.shifts import MIN_ON_DUTY, NUM_FIRST_NEW, ROTATION_ROUNDS, Need, Shifts, Volunteer

SHORT = Need(is_short=True, is_stretched=False, new_slots=4, waiting={})
ENOUGH = SHORT._replace(is_short=False)


def join(duty, names, network="", **facts):
    usual = {"is_new": False, "has_progress": False, "is_on_duty": True, "is_idle": False, "is_member": False}
    return [duty.ask(name, Volunteer(network or name, **usual | facts), math.inf) for name in names]


def named(prefix, count):
    return [f"{prefix}{number}" for number in range(count)]


def rounds(duty, need, count, round_s=0.0):
    for _ in range(count):
        duty.next_round(need, duty._round_at + round_s)
        for peer, entry in duty._entries.items():
            duty.ask(peer, entry.volunteer, entry.expires_at)
    return duty.on_duty()


def test_only_the_first_few_of_a_crowd_begin_and_a_probation_under_way_goes_on():
    duty = Shifts()
    assert sum(join(duty, named("new", 100), is_new=True)) == NUM_FIRST_NEW
    assert join(duty, ["half way"], is_new=True, has_progress=True) == [True]


def test_a_new_leader_lets_resting_newcomers_rest():
    assert not any(join(Shifts(), named("new", 100), is_new=True, is_on_duty=False))


def test_idle_workers_are_released_down_to_a_reserve_and_busy_ones_stay():
    duty = Shifts()
    join(duty, named("idle", 40), is_idle=True)
    assert len(rounds(duty, ENOUGH, 10, round_s=30.0)) == 30  # A queue that drains makes everybody idle for a while.
    assert len(rounds(duty, ENOUGH, 15, shifts.RELEASE_S)) == MIN_ON_DUTY
    busy = Shifts()
    join(busy, named("busy", 40))
    assert len(rounds(busy, ENOUGH, 15)) == 40


def test_a_shortage_calls_proven_workers_before_members_and_new_keys():
    duty = Shifts()
    join(duty, named("working", 4))
    join(duty, named("member", 2), is_on_duty=False, is_member=True)
    join(duty, named("resting", 3), is_on_duty=False)
    assert rounds(duty, SHORT._replace(is_starting=True), 2) == named("working", 4)
    assert {*rounds(duty, SHORT, 2)} == {*named("working", 4), *named("resting", 3)}
    assert {*named("member", 2)} <= {*rounds(duty, SHORT, 2)}
    assert {*named("member", 2)}.isdisjoint(rounds(duty, ENOUGH, 2))


def test_workers_that_say_they_are_idle_delay_a_call_only_for_a_while():
    duty = Shifts()
    join(duty, named("idle", 6), is_idle=True)
    join(duty, named("resting", 6), is_on_duty=False)
    assert rounds(duty, SHORT, shifts.PATIENT_ROUNDS) == named("idle", 6)
    assert len(rounds(duty, SHORT, 3)) == 12


def test_no_more_are_called_until_those_before_have_heard_of_their_call():
    duty = Shifts()
    join(duty, named("working", 8))
    join(duty, named("resting", 2000), is_on_duty=False)
    for _ in range(20):
        duty.next_round(SHORT, 0.0)
    assert len(duty.on_duty()) == 10


@pytest.mark.parametrize(("start_s", "most"), [(0, 10), (120, 10), (240, 10), (math.inf, 12)])
def test_no_more_are_called_while_the_engines_of_those_before_start(start_s, most):
    """The swarm needs ten workers, and has eight. Engines that never start hold up further calls only for a while."""
    duty = Shifts()
    join(duty, named("working", 8))
    join(duty, named("resting", 100), is_on_duty=False)
    called_at = dict.fromkeys(named("working", 8), -math.inf)
    started = [*called_at]
    for now in range(0, 600, 30):
        duty.next_round(SHORT if len(started) < 10 else ENOUGH, now)
        started = [peer for peer in duty.on_duty() if now - called_at.setdefault(peer, now) >= start_s]
        for peer in duty.on_duty():
            join(duty, [peer], is_starting=peer not in started)
    assert len(duty.on_duty()) == 10 if most == 10 else len(duty.on_duty()) >= most


def test_new_keys_are_called_only_while_their_share_of_a_batch_has_room():
    duty = Shifts()
    join(duty, named("new", 50), is_new=True)
    full = SHORT._replace(waiting={"new0": 4})
    assert len(rounds(duty, full, 20)) == NUM_FIRST_NEW
    uncalled = SHORT._replace(waiting={"flood": 400})
    assert len(rounds(duty, uncalled, 5)) > NUM_FIRST_NEW


def test_everybody_gets_a_turn_in_a_swarm_that_needs_nobody():
    duty = Shifts()
    join(duty, named("working", 4))
    join(duty, named("resting", 5), is_on_duty=False)
    assert rounds(duty, ENOUGH, 5 * ROTATION_ROUNDS)[4:] == named("resting", 5)


def test_many_keys_of_one_network_get_no_more_calls_than_one():
    duty = Shifts()
    join(duty, named("first", NUM_FIRST_NEW), is_new=True)
    join(duty, named("flood", 5000), network="203.0.113.0/24", is_new=True)
    join(duty, named("honest", 6), is_new=True)
    assert len(duty.resting()) == shifts.MAX_IN_NETWORK + 6
    assert join(duty, ["neighbour"], network="203.0.113.0/24", is_new=True) == [None]
    called = rounds(duty, SHORT._replace(new_slots=100), 7)[NUM_FIRST_NEW:]
    assert Counter(name.rstrip("0123456789") for name in called) == {"honest": 6, "flood": 1}


def test_a_new_key_that_generates_without_a_call_takes_no_turn():
    duty = Shifts()
    join(duty, [*named("first", NUM_FIRST_NEW), "flood", "honest"], is_new=True)
    assert rounds(duty, SHORT._replace(new_slots=100, waiting={"flood": 9}), 1)[-1] == "honest"


def test_a_worker_that_stops_asking_is_replaced():
    duty = Shifts()
    for name in named("gone", MIN_ON_DUTY):
        duty.ask(name, Volunteer(name, False, False, True, False, False), expires_at=60.0)
    join(duty, named("resting", 9), is_on_duty=False)
    duty.next_round(ENOUGH, 61.0)
    assert duty.on_duty() == named("resting", MIN_ON_DUTY)
