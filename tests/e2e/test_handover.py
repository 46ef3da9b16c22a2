"""Real nodes measure each other's speed from their manifests, and hand over."""

import sys

import pytest

from p2prl.api.client import Daemon
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import address

IMPATIENT = "import runpy, p2prl.leadership.heirs as h; h.STEADY_S = 3; runpy.run_module('p2prl', run_name='__main__')"


def leads(node) -> bool:
    return node.status().get("swarm", {}).get("role") == "leader"


def post(node, route: str, **body: str) -> None:
    Daemon.find(Home.locate(node.home)).post(f"/api/v1/{route}", body)


@pytest.mark.long
def test_a_throttled_leader_hands_back_after_a_pause(make_node) -> None:
    fast = make_node("fast").start()
    fast.wait(fast.step, "first version")
    slow = make_node("slow").start("--join", address(fast), launcher=(sys.executable, "-c", IMPATIENT))
    slow.wait(lambda: slow.step() > 10 and "copied the leader's optimiser" in slow.log, "standby")
    post(fast, "pause")
    slow.wait(lambda: "optimiser taken" in slow.log and leads(slow), "failover")
    post(slow, "limits", share="10%")
    post(fast, "resume")
    fast.wait(lambda: leads(fast), "handover")
    step = fast.step()
    fast.wait(lambda: fast.step() > step + 2, "more versions")
    assert "hands the lead" in slow.log and fast.end() == 0
    assert "optimiser taken from the checkpoint" in fast.log


@pytest.mark.long
def test_a_manifest_with_many_metrics_keeps_those_of_speed(make_node, tmp_path) -> None:
    sets = [{"name": "addition", "params": {"digits": digits}} for digits in (1, 2, 3, 4)]
    settings = {"objective": {"name": "gepo_token", "kl_base": 0.04}, "eval": {"prompts": 4, "every": 4, "sets": sets}}
    settings["learner"] = {"committee": 2, "surplus": 4, "groups_per_step": 4, "last_version": 12}
    node = make_node("one").start(recipe=write_recipe(tmp_path, settings))
    node.wait(lambda: node.step() == 12, "last version")
    assert node.end() == 0
    for manifest in read_versions(Home.locate(node.home)).chain:
        assert {"token_kl_base", "tokens", "truncated_fraction", "wait_s", "wall_s"} <= manifest.metrics.keys()
