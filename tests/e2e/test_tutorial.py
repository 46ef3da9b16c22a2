"""The tutorial's commands and the README's script work as they stand there."""

import json
import subprocess
import sys

import pytest

import p2prl
from p2prl.node.node import DRAIN_S
from tests.architecture.test_readme import ROOT, commands


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_tutorial_exports_a_better_model(make_node, tmp_path, monkeypatch):
    lines = list(commands((ROOT / "docs/tutorial.md").read_text()))
    shown = {words[1]: words[1:] for words in lines}
    joining = next(words[5:] for words in lines if words[3:5] == ["run", "$(bin/p2prl invite)"])
    monkeypatch.chdir(tmp_path)
    (tmp_path / "configs").symlink_to(ROOT / "configs")
    (tmp_path / "sums.csv").write_bytes(subprocess.check_output([sys.executable, "configs/examples/sums.py"]))
    node = make_node("founder")

    def run(name, *options):
        return subprocess.check_output([sys.executable, "-m", "p2prl", "--home", node.home, *options, *shown[name]])

    run("recipe")
    node.start(*shown["run"][2:], recipe=shown["run"][1])
    node.wait(lambda: node.status().get("swarm", {}).get("addresses"), "addresses")
    friend = make_node("friend").start(*joining, recipe=run("invite").decode().strip())
    node.wait(lambda: node.step() == friend.step() == 16, "the last version", 3000)
    assert friend.status()["given"]["trained"]
    friend.process.terminate()
    assert b"What is" in run("answers")
    node.process.terminate()
    assert node.process.wait(DRAIN_S + 60) == 0  # a busy machine may need the whole drain
    assert json.loads(run("eval", "--json"))["reward"] > 0.5
    run("export")
    assert (tmp_path / "sums-model/model.safetensors").exists()


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_the_script_of_the_readme_learns_and_exports(tmp_path, monkeypatch):
    script = (ROOT / "README.md").read_text().partition("```python\n")[2].partition("```")[0]
    assert script.partition("node.export")[0] in (ROOT / "docs/python-api.md").read_text()
    (tmp_path / "train.py").write_text(script)
    local = {
        "HOME": tmp_path / "home",
        "SWARM__HOST": "127.0.0.1",
        "SWARM__PORT": 0,
        "WEB__PORT": 0,
        "LIMITS__THREADS": 1,
    }
    for name, value in local.items():
        monkeypatch.setenv(f"P2PRL_{name}", str(value))
    subprocess.run([sys.executable, "train.py"], cwd=tmp_path, check=True)
    rewards = [step["reward"] for step in p2prl.Node(tmp_path / "home").metrics() if step["step"]]
    assert sum(rewards[-3:]) > sum(rewards[:3])
    assert (tmp_path / "sums-model/model.safetensors").exists()
