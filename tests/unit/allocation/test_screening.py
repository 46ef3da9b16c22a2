"""Screening keeps the most informative groups, and changes no worker's share."""

import itertools
import random
from collections import Counter
from statistics import fmean

import pytest

from p2prl.allocation.screening import SLACK, Candidate, reward_variance, screen


def test_of_one_workers_groups_those_with_the_most_variance_are_kept():
    groups = [Candidate(b"%d" % n, "a", variance) for n, variance in enumerate([0.0, 0.1, 0.25, 0.1, 0.0])]
    assert screen(groups[:2], groups[2:], {}) == ((b"2", b"1"), (b"3", b"0", b"4"), {"a": 0})


def test_rounding_breaks_no_ties():
    assert reward_variance([0.1] * 3) == 0.0
    assert reward_variance([1, 0, 0]) == reward_variance([1, 1, 0]) == pytest.approx(2 / 9)


def steps(workers, variance_of, size=8):
    source, ids, balances = random.Random(0), itertools.count(), {}
    for _ in range(400):
        names = source.choices(workers, k=4 * size)
        pool = [Candidate(b"%d" % next(ids), name, variance_of(name, source)) for name in names]
        result = screen(pool[:size], pool[size:], balances)
        balances |= result.balances
        assert len(result.kept) == size
        assert sorted(result.kept + result.screened_out) == sorted(group.id for group in pool)
        yield pool, [group for group in pool if group.id in result.kept]


def test_invented_variance_buys_no_places_and_none_costs_none():
    workers = ["liar", "dull", "slow", *["fast"] * 10]
    gained = Counter()
    for pool, kept in steps(workers, lambda name, source: {"liar": 9.0, "dull": 0.0}.get(name, source.random())):
        drawn, got = Counter(group.worker for group in pool[:8]), Counter(group.worker for group in kept)
        gained.update(got)
        gained.subtract(drawn)
        assert max(map(abs, gained.values())) <= SLACK
        assert all(num <= max(4, drawn[name]) for name, num in got.items())
    assert (gained["liar"], gained["dull"]) == (SLACK, -SLACK)


@pytest.mark.parametrize("num_workers", [2, 16, 256])
def test_fairness_costs_little_of_the_variance_that_the_best_groups_have(num_workers):
    got, best = [], []
    for pool, kept in steps([*map(str, range(num_workers))], lambda name, source: source.random()):
        got += [group.priority for group in kept]
        best += sorted(group.priority for group in pool)[-8:]
    assert fmean(got) > 0.9 * fmean(best)
