"""The groups that break steps are found; a learner that is broken itself blames nobody."""

import itertools

from hypothesis import given
from hypothesis import strategies as st

from p2prl.core.fitness import MIN_FAILURES
from p2prl.learner.suspects import Suspects


def search(size, works, num_steps=200):
    """Train with enough groups waiting. `works` gets the step's number and batch. Return the culprits and the outcomes."""
    suspects, names = Suspects(), itertools.count()
    waiting, found, outcomes = [], [], []
    for step in range(num_steps):
        waiting += itertools.islice(names, 2 * size + 4 - len(waiting))
        batch = suspects.batch(waiting[:size], waiting)
        outcomes.append(works(step, batch))
        if not outcomes[-1]:
            suspects.failed(batch)
            continue
        found += suspects.worked(batch)
        waiting = [name for name in waiting if name not in (*batch, *found)]
    assert not suspects.is_searching
    return found, outcomes


@given(st.integers(1, 32), st.sets(st.integers(0, 31), min_size=1, max_size=3))
def test_bad_groups_are_found_and_no_others(size, bad):
    found, _ = search(size, lambda step, batch: bad.isdisjoint(batch))
    assert sorted(found) == sorted(bad)


@given(st.integers(1, 32), st.integers(0, 31))
def test_one_bad_group_fails_too_few_steps_in_a_row_to_unseat_a_leader(size, bad):
    _, outcomes = search(size, lambda step, batch: bad not in batch)
    assert max(len(list(row)) for works, row in itertools.groupby(outcomes) if not works) < MIN_FAILURES


@given(st.integers(1, 32), st.integers(0, 40), st.integers(0, 3), st.integers(0, 40))
def test_outages_blame_nobody_wherever_they_end(size, first, between, second):
    outages = {*range(1, 1 + first), *range(1 + first + between, 1 + first + between + second)}
    assert not search(size, lambda step, batch: step not in outages)[0]


def test_a_failure_that_does_not_come_again_changes_no_batch():
    suspects = Suspects()
    suspects.failed(suspects.batch([1, 2, 3, 4]))
    assert suspects.batch([1, 2, 3, 4]) == (1, 2, 3, 4)


def test_a_suspect_is_tried_again_when_no_other_group_waits():
    suspects = Suspects()
    for _ in range(5):
        assert suspects.batch([1]) == (1,)
        suspects.failed((1,))
    assert not suspects.worked((1,))
