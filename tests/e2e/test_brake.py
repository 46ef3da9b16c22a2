"""A real node keeps its lowered learning rate over a restart and a successor."""

import pytest

from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests.e2e.test_own_task import p2prl

RATE = 3e-4


@pytest.mark.slow
def test_a_lowered_rate_outlives_a_restart_and_a_successor(make_node, tmp_path):
    node = make_node("founder")

    def rates_until(step, recipe=""):
        node.start(recipe=recipe).wait(lambda: node.step() >= step, f"version {step}")
        assert node.end() == 0
        return {each.version.step: each.metrics["steered_lr"] for each in read_versions(Home.locate(node.home)).chain}

    settings = ("optimiser=adamw", f"learning_rate={RATE}", "max_step_kl=1e-5", "groups_per_step=4")
    p2prl(node.home, "recipe", "new", "sums", *(f"--set=learner.{each}" for each in settings))
    first = rates_until(12, str(tmp_path / "sums.toml"))
    assert first[1] == RATE > 2 * first[max(first)]
    second = rates_until(max(first) + 2)
    assert all(rate < RATE / 2 for step, rate in second.items() if step > max(first))
    p2prl(node.home, "recipe", "continue", "--set=learner.learning_rate=2e-4")
    assert rates_until(max(second) + 1)[max(second) + 1] == second[max(second)]
