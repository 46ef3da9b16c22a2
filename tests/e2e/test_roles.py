"""Each role does its part and no more, and /metrics and the list of peers count the work."""

import json
import sys
from importlib.metadata import version
from pathlib import Path

import pytest

from p2prl.api.client import Daemon
from p2prl.runtime.paths import Home

pytestmark = pytest.mark.slow
SMALL = (
    "mount -t tmpfs none /sys/fs/cgroup && cd /sys/fs/cgroup && echo 1150000000 > memory.max && echo 0 > memory.current"
)


def series(node) -> dict[str, float]:
    text = Daemon.find(Home.locate(node.home)).get("/metrics").decode()
    lines = [line.rsplit(" ", 1) for line in text.splitlines() if not line.startswith("#")]
    return {name: float(value) for name, value in lines}


def peers_of(node) -> dict[str, dict]:
    rows = json.loads(Daemon.find(Home.locate(node.home)).get("/api/v1/peers"))
    return {row["role"]: row for row in rows}


def test_a_learner_a_maker_and_a_relay_are_a_swarm(make_node) -> None:
    learner = make_node("learner").start("--role", "learner")
    learner.wait(lambda: learner.status().get("swarm", {}).get("addresses"), "addresses")
    (address, *_) = learner.status()["swarm"]["addresses"]
    worker = make_node("maker").start("--role", "rollout", "--join", address, "--set", "rollout.dtype=int8")
    relay = make_node("relay").start("--role", "relay", "--join", address)
    relay.wait(lambda: relay.step() >= 5, "fifth version at the relay")
    worker.wait(lambda: worker.status()["policy"]["step"] >= 5, "fifth version in the maker's engine")
    assert "transformers on cpu in int8" in worker.log, "a coarse precision is enough to take part"
    made, trained, idle = worker.status(), learner.status(), relay.status()
    assert trained["swarm"]["role"] == "leader" and trained["given"]["groups"] == 0
    assert made["given"]["groups"] >= 5 * 16 and made["swarm"]["role"] == "follower"
    assert idle["given"]["groups"] == 0 and idle["state"]["now"] == "working"
    assert not [process for process in relay.descendants() if "engine_process" in " ".join(process.cmdline())]
    assert not [process for process in worker.descendants() if "trainer.process" in " ".join(process.cmdline())]
    row = peers_of(learner)["rollout"]
    assert row["groups"] > 0 and row["received_bytes"] > 10_000 and row["trust"] > 0.9 and row["faults"] == 0

    here, there = series(learner), series(worker)
    steps = here["p2prl_train_steps_total"]
    assert steps >= 5
    assert any(f'torch="{version("torch")}"' in name for name in here)
    assert row["path"] == "direct" and here['p2prl_peers{path="relay"}'] == 0
    assert here["p2prl_train_tokens_total"] > 0 and here["p2prl_buffer_age_versions_count"] >= steps * 16
    assert here['p2prl_train_step_duration_seconds_count{stage="gradient"}'] == steps
    assert here['p2prl_admission_groups_total{reason="",verdict="admitted"}'] > 0
    assert here['p2prl_gossip_bytes_total{direction="out",kind="blob"}'] > 100_000
    assert here['p2prl_node_state{state="working"}'] == 1
    assert here['p2prl_disk_bytes{kind="db"}'] > 0
    assert there['p2prl_rollout_groups_total{outcome="ok",task="addition"}'] >= 80
    assert there["p2prl_rollout_reward_count"] >= 80 * 8
    assert there["p2prl_train_steps_total"] == 0
    assert there["p2prl_swarm_policy_version"] >= 1  # refreshed once a second
    for node in (relay, worker, learner):
        assert node.end() == 0


@pytest.mark.needs("root")
def test_machines_that_are_all_too_small_to_learn_say_what_would_fit(make_node, tmp_path: Path) -> None:
    on_small_machine = ("unshare", "-m", "sh", "-c", f'{SMALL} && cd "$0" && exec "$@"', str(tmp_path))
    launcher = (*on_small_machine, sys.executable, "-m", "p2prl")
    first = make_node("first").start(launcher=launcher)
    first.wait(lambda: first.status().get("swarm", {}).get("addresses"), "addresses")
    (address, *_) = first.status()["swarm"]["addresses"]
    second = make_node("second").start("--join", address, launcher=launcher)
    for node in (first, second):
        node.wait(lambda node=node: "none_is_able" in node.health(), "the notice")
        assert "too small to learn (0.5 GB are needed" in node.log
        assert "2 GB of free memory" in node.health()["none_is_able"]["fix"]
    able = make_node("able").start("--join", address)
    for node in (first, second):
        node.wait(lambda node=node: node.step() >= 1 and not node.faults(), "a version, and nothing to complain about")
        assert node.log.count("no machine in this swarm can train its model") == 1
    for node in (able, second, first):
        assert node.end() == 0
