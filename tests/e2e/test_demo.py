"""The demo is a real swarm: it learns, survives the death of its leader, and always cleans up."""

import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import psutil
import pytest

pytestmark = pytest.mark.timeout(800)  # the demo gives up by itself after 600 s


def demo(*args: str, folder: Path) -> subprocess.Popen:
    command = [sys.executable, "-m", "p2prl", "demo", "--json", *args]
    environ = {**os.environ, "TMPDIR": str(folder)}
    return subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environ)


@pytest.fixture
def folder():
    """A short path, since p2pd's sockets lie below it."""
    with tempfile.TemporaryDirectory(prefix="p2prl-e2e-") as path:
        yield Path(path)


@pytest.mark.slow
def test_a_swarm_survives_its_leader(folder: Path, marked) -> None:
    process = demo("--nodes", "3", "--kill-leader-at", "5", "--target-reward", "0.8", folder=folder)
    output, messages = process.communicate(timeout=700)
    assert process.returncode == 0, messages[-3000:]
    summary = json.loads(output.splitlines()[-1])
    assert summary["failover_s"] < 15
    _, second = summary["terms"]  # that made versions; a refused round of votes uses up a number too
    terms = sorted(int(node["version"].partition(".")[0]) for node in summary["nodes"])
    assert terms[1:] == [second] * 2, "the killed node may still be starting when the reward is reached"


@pytest.mark.long
def test_three_learners_survive_their_leader_and_a_member(folder: Path, marked) -> None:
    process = demo("--learners", "3", "--kill-leader-at", "5", "--kill-member-at", "12", folder=folder)
    output, messages = process.communicate(timeout=700)
    assert process.returncode == 0, messages[-3000:]
    print(line := output.splitlines()[-1])
    summary = json.loads(line)
    assert sum(row["parts"] > 0 for row in summary["learners"].values()) >= 3
    assert summary["reward_last"] >= 0.9 and len(summary["terms"]) > 1 and summary["member_death_s"] > 0


@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT, signal.SIGKILL])
@pytest.mark.slow
def test_the_nodes_end_with_the_demo_however_it_ends(folder: Path, marked, number: signal.Signals) -> None:
    process = demo("--nodes", "2", folder=folder)
    deadline = time.monotonic() + 150
    while len(nodes := [found for found in marked(str(folder)) if "run" in found.info["cmdline"]]) < 2:
        assert time.monotonic() < deadline, "the nodes did not start"
        time.sleep(0.1)
    process.send_signal(number)
    process.communicate(timeout=60)
    gone, alive = psutil.wait_procs(nodes, timeout=60)
    assert not alive
    assert list(folder.iterdir()) == []
