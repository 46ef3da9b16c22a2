"""Screening fills a batch with groups that have a gradient, and changes no worker's share."""

import itertools
import random
from collections import Counter
from statistics import fmean

import pytest

from p2prl.allocation.screening import SLACK, Candidate, screen


def groups_of(pattern):
    return [Candidate(number, "a", mark == "+") for number, mark in enumerate(pattern)]


@pytest.mark.parametrize(
    ("pattern", "surplus", "batch", "screened_out", "is_short"),
    [
        ("++--+", 9, (0, 1), (), False),
        ("-+-++", 9, (3, 1), (2, 0), False),
        ("---+-", 9, (3, 1), (2, 0, 4), True),
        ("---+-", 1.5, (0, 1), (2,), False),
    ],
    ids=["full", "the rest waits", "too few", "the cap"],
)
def test_groups_are_examined_until_the_batch_is_full(pattern, surplus, batch, screened_out, is_short):
    result = screen([0, 1], groups_of(pattern), surplus, {})
    assert (result.batch, result.screened_out, result.is_short) == (batch, screened_out, is_short)


def test_no_step_waits_for_a_slow_worker_once_a_fast_one_has_found_enough_for_a_batch():
    batch = [Candidate(0, "fast", True), Candidate(1, "slow", False)]
    assert screen([0, 1], batch, 9, {}).is_short
    result = screen([0, 1], [*batch, Candidate(2, "fast", True)], 9, {})
    assert result.batch == (0, 1) and not result.is_short


def steps(workers, chance_of, size=16):
    """Yield each step's random batch, the groups that it examined, and its screened batch."""
    source, ids, balances, queue = random.Random(0), itertools.count(), {}, []
    for _ in range(150):
        names = source.choices(workers, k=40 * size - len(queue))
        queue += [Candidate(next(ids), name, source.random() < chance_of(name)) for name in names]
        result = screen([group.id for group in queue[:size]], queue, 256, balances)
        balances |= result.balances
        examined, queue = queue[: result.num_examined], queue[result.num_examined :]
        assert sorted(result.batch + result.screened_out) == sorted(group.id for group in examined)
        yield examined[:size], examined, [group for group in examined if group.id in result.batch]


def test_a_worker_whose_groups_always_vary_gains_no_share_and_costs_the_others_no_search():
    gained, found = Counter(), []
    chances = {"liar": 1.0, "dull": 0.0}
    for drawn, _, kept in steps([*chances, *"abcdefgh"], lambda name: chances.get(name, 0.1)):
        drawn, got = Counter(group.worker for group in drawn), Counter(group.worker for group in kept)
        gained.update(got)
        gained.subtract(drawn)
        assert max(map(abs, gained.values())) <= SLACK
        assert all(num <= max(8, drawn[name]) for name, num in got.items())
        found += [group.has_gradient for group in kept if group.worker not in chances]
    assert (gained["liar"], gained["dull"]) == (SLACK, -SLACK)
    assert fmean(found) > 0.75


@pytest.mark.parametrize("num_workers", [1, 4, 64])
def test_fairness_wastes_few_groups_with_a_gradient_and_the_random_batch_stays_unbiased(num_workers):
    made = list(steps([*map(str, range(num_workers))], lambda name: 0.1))
    drawn, examined, kept = (sum(group.has_gradient for step in made for group in step[part]) for part in range(3))
    assert kept > 0.93 * examined
    assert drawn / (16 * len(made)) == pytest.approx(0.1, abs=0.02)
