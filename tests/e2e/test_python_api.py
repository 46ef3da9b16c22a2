"""The port of a TRL script runs as the manual shows it, and a script can steer a run."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import p2prl
from p2prl.models.state import state_hash
from p2prl.node.storage.stored_versions import read_versions

pytestmark = pytest.mark.slow
EXAMPLE = Path(__file__).parents[2] / "configs" / "examples" / "trl_port.py"
LOCAL = {"swarm.host": "127.0.0.1", "swarm.port": 0, "web.port": 0, "limits.threads": 1}


def test_the_ported_trl_script_trains_evaluates_and_exports(tmp_path):
    local = {"P2PRL_" + key.upper().replace(".", "__"): str(value) for key, value in LOCAL.items()}
    done = subprocess.run(
        [sys.executable, str(EXAMPLE), "builtin:addition", "2"],
        cwd=tmp_path,
        env=os.environ | local | {"P2PRL_HOME": str(tmp_path / "home")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "p2prl://" in done.stdout and "functions={'correct':" in done.stdout
    node = p2prl.Node(tmp_path / "home")
    head = read_versions(node.home).head
    assert head.step >= 2 and state_hash(tmp_path / "sums-model" / "model.safetensors") == head.hash
    last = node.metrics()[-1]
    assert last["step"] == head.step and (last["lr"] > 0) == (last["grad_norm"] > 0)  # all rewards may be equal
    with pytest.raises(p2prl.NoDaemon):
        node.status()


@pytest.mark.long
def test_a_script_attaches_changes_the_run_and_goes_on_when_it_runs_again(tmp_path):
    home = tmp_path / "home"

    def recipe(rate):
        settings = {"learner.learning_rate": rate}
        return p2prl.make_recipe(
            "sums", model="builtin:addition", train="addition", settings=settings, folder=tmp_path, home=home
        )

    with p2prl.start(recipe(2e-4), home=home, config=LOCAL) as node:
        node.wait_for_version(2)
        with pytest.raises(TimeoutError):
            p2prl.attach(home).wait_for_version(10**6, timeout_s=0.0)
        made = node.continue_with(recipe(1e-4))
        assert node.wait_for_version(made.step + 1).swarm.id == made.swarm
    with p2prl.start(recipe(1e-4), home=home, config=LOCAL) as node:
        assert node.status().swarm.id == made.swarm
    assert node.evaluate(against=0, limit=8, samples=2).difference is not None
    with pytest.warns(UserWarning, match="from the base model.*recipe continue"):
        p2prl.start(recipe(3e-4), home=home, config=LOCAL).stop()
