"""A node that says it hardly ever draws what it draws, to make one answer weigh more than all others: found out, shut out."""

import json
import sys

import pytest

from p2prl.api.client import Daemon
from p2prl.runtime.paths import Home
from tests.e2e.recipe_files import write_recipe

pytestmark = pytest.mark.slow
# The whole daemon, but each log-prob that it claims is 4 below what it drew by.
LIE = """
import msgspec, numpy
from p2prl.cli.main import main
from p2prl.rollout import group_sampler

honest = group_sampler.make_group

def lower(trajectory):
    claimed = numpy.frombuffer(trajectory.completion.logprobs, "<f4") - 4.0
    completion = msgspec.structs.replace(trajectory.completion, logprobs=claimed.astype("<f4").tobytes())
    return msgspec.structs.replace(trajectory, completion=completion)

def lie(*args):
    group = honest(*args)
    return msgspec.structs.replace(group, trajectories=tuple(map(lower, group.trajectories)))

group_sampler.make_group = lie
main()
"""


def test_24_a_liar_about_log_probs_is_shut_out_and_the_others_learn_on_at_full_steps(make_node, tmp_path) -> None:
    # At the default rate, staleness alone halves the effective sample size, by which this test would notice lies.
    file = write_recipe(tmp_path, {"learner.learning_rate": 2e-4})
    leader = make_node("leader").start("--role", "learner", recipe=file)
    leader.wait(lambda: leader.status().get("swarm", {}).get("addresses"), "addresses")
    (address, *_) = leader.status()["swarm"]["addresses"]
    worker = make_node("maker").start("--role", "rollout", "--join", address, recipe=file)
    leader.wait(lambda: leader.step() >= 2, "second version")
    liar = make_node("liar").start(
        "--role", "rollout", "--join", address, recipe=file, launcher=(sys.executable, "-c", LIE)
    )

    def row(node) -> dict:
        peers = json.loads(Daemon.find(Home.locate(leader.home)).get("/api/v1/peers"))
        name = node.status().get("node", {}).get("peer_id", "")
        return next((peer for peer in peers if peer["peer_id"] == name), {})

    leader.wait(lambda: row(liar).get("quarantined"), "the liar in quarantine")
    known = leader.step()
    leader.wait(lambda: leader.step() >= known + 5, "versions without it")
    last = leader.status()["training"]["last"]
    assert last["ess_ratio"] > 0.5 and last["lr_multiplier"] > 0.5
    assert row(liar)["refused"] >= 1 and not row(worker)["quarantined"] and row(worker)["refused"] == 0
    # The liar may be convicted before it knows the leader. It then ignores the verdict, but still learns of its quarantine.
    liar.wait(lambda: "quarantined" in [each["code"] for each in liar.status()["health"]], "the liar's warning")
    assert set(liar.status()["given"]["refused"]) <= {"unlikely_draws", "quarantined", "too_old"}
    for node in (liar, worker, leader):
        assert node.end() == 0
