"""Counters that follow on, with the gaps that crashes and busy learners make, are no suspicion; chosen ones are."""

import itertools
import math
import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2prl.trust import counter_check
from p2prl.trust.counter_check import CounterCheck, log_likelihood_ratio


def test_a_maker_of_which_few_groups_arrive_and_that_restarts_often_is_believed() -> None:
    source, known, counter = random.Random(1), CounterCheck(), 0
    for _ in range(20_000):
        counter += 1 + int(source.expovariate(1 / 16)) + 64 * (source.random() < 0.02)
        known.add("maker", counter)
        assert not known.is_cherry_picking("maker")


@pytest.mark.parametrize("step", [1, -1], ids=["upwards", "downwards"])
def test_who_chooses_among_a_thousand_prompts_is_found_and_cleared_when_it_stops(step: int) -> None:
    source, known, counter = random.Random(2), CounterCheck(), 2**40
    for _ in range(20):
        counter += step * (1 + int(source.expovariate(1 / 1000)))
        known.add("maker", counter)
    assert known.is_cherry_picking("maker") and not known.is_cherry_picking("another")
    for number in range(40):
        known.add("maker", counter + number)
    assert not known.is_cherry_picking("maker")


def test_the_bet_is_fair_whatever_share_of_the_groups_arrives() -> None:
    for arrives in (1.0, 0.5, 0.1, 1 / counter_check.MAX_SKIPPED):
        chances = ((1 - arrives) ** (gap - 1) * arrives for gap in range(1, 2000))
        mean = math.fsum(chance * math.exp(log_likelihood_ratio(gap)) for gap, chance in enumerate(chances, 1))
        assert mean * (1 - 1 / counter_check.CRASH_ONE_IN) <= 1


@given(st.lists(st.tuples(st.sampled_from("abcd"), st.integers(0, 2**53))))
def test_any_counters_are_taken_and_what_is_remembered_is_bounded(given: list[tuple[str, int]]) -> None:
    known = CounterCheck()
    for worker, counter in itertools.chain(given, given):
        known.add(worker, counter)
        assert all(map(math.isfinite, known._log_statistics.get(worker, ())))
        assert len(known._history[worker]) <= counter_check.HISTORY_LENGTH


def test_a_maker_that_chooses_among_the_last_versions_is_found_and_one_that_follows_a_rollback_is_not() -> None:
    source, known = random.Random(3), CounterCheck()
    for counter in range(2000):
        known.add("honest", counter ^ 3, (counter ^ 3) % 100)  # they arrive out of order
        assert not known.is_cherry_picking("honest")
    for counter in range(30):
        known.add("chooser", counter, 100 + counter - source.randrange(16))
    assert known.is_cherry_picking("chooser")
