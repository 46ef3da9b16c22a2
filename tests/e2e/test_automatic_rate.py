"""A real node keeps its automatic learning rate over a restart and a successor."""

import itertools

import pytest

from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from p2prl.step_records import AUTOMATIC_RATE
from p2prl.trainer.automatic_rate import FIRST_RATE, MAX_RISE
from tests.e2e.test_own_task import p2prl


@pytest.mark.slow
def test_the_rate_outlives_a_restart_and_a_successor(make_node, tmp_path):
    node = make_node("founder")

    def rates_until(step, recipe=""):
        node.start(recipe=recipe).wait(lambda: node.step() >= step, f"version {step}")
        assert node.end() == 0
        return {each.version.step: each.metrics[AUTOMATIC_RATE] for each in read_versions(Home.locate(node.home)).chain}

    p2prl(node.home, "recipe", "new", "sums", "--set=learner.optimiser=adamw", "--set=learner.learning_rate=auto")
    rates = rates_until(12, str(tmp_path / "sums.toml"))
    assert rates[1] == FIRST_RATE
    rates |= rates_until(max(rates) + 2)
    p2prl(node.home, "recipe", "continue", "--set=eval.every=7")
    rates |= rates_until(max(rates) + 1)
    for before, after in itertools.pairwise(rates[step] for step in sorted(rates)[11:]):
        assert FIRST_RATE < after <= MAX_RISE * before * 1.001, (
            "a rate that is measured anew begins with at most the first"
        )
