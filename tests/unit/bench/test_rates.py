"""The grid and the figures of `bin/bench rates`."""

import math

import pytest

from benchmarks.learning.rates import MAX_RATES, search, summary
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run


def study(best_rate):
    def runs_of(arm, num_seeds):
        gain = 0.4 if arm == "default" else 0.5 / (1 + abs(math.log(float(arm) / best_rate)))
        rewards = {0: 0.1, 4: 0.1 + gain / 2, 8: 0.1 + 1.5 * gain, 12: 0.0}
        arguments = ("task", {}, Evaluation(8, 0), Arm(arm, "0"))
        return [
            Run(*arguments, seed, rewards, metrics={"entropy": [1.0], "lr": [0.0, 3e-5]}) for seed in range(num_seeds)
        ]

    return summary(search(3, 8, runs_of), 8)


def test_the_grid_grows_past_the_best_rate_which_gets_all_seeds():
    found = study(best_rate=2.7e-4)
    seeds = {arm: len(row["by_seed"]) for arm, row in found["arms"].items()}
    assert seeds == {"default": 3, "1e-05": 1, "3e-05": 1, "9e-05": 1, "0.00027": 3, "0.00081": 1}
    assert found["share_of_gain"] == pytest.approx(0.8)
    assert not found["is_at_edge"]


def test_a_search_that_finds_no_peak_ends_and_says_so():
    found = study(best_rate=1e-20)
    assert len(found["arms"]) == 1 + MAX_RATES
    assert found["is_at_edge"]
