"""A swarm trains a model of the hub: an invite is enough to join, also when the hub is gone."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.hub_server import COMMIT, NAME, make, serving

pytestmark = pytest.mark.slow


def p2prl(*args: str) -> str:
    command = [sys.executable, "-m", "p2prl", *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=200, check=True).stdout


def test_an_invite_is_enough_for_a_model_of_the_hub(make_node, tmp_path: Path, monkeypatch) -> None:
    recipe = tmp_path / "sums.toml"
    with serving(make(tmp_path / "origin")) as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.url)
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf"))
        asked = ["--env", "addition", "--param", "digits=1", "--set", "learner.groups_per_step=4", "--out", str(recipe)]
        p2prl("--home", str(tmp_path / "host"), "recipe", "new", "sums", "--model", f"hf:{NAME}", *asked)
        assert f"hf:{NAME}@{COMMIT}" in recipe.read_text() and "files" in recipe.read_text()
        host = make_node("host").start(recipe=str(recipe))
        host.wait(lambda: host.step() >= 1, "first version")
        invite = json.loads(p2prl("--home", str(host.home), "--json", "invite"))["invite"]
        monkeypatch.setenv("HF_HOME", str(tmp_path / "hf2"))
        first = make_node("first").start(recipe=invite)
        first.wait(lambda: first.step() >= 1, "a version at the first guest")
        assert "from peers" in first.log
        assert first.end() == 0
    guest = make_node("guest").start(recipe=invite)
    guest.wait(lambda: guest.step() >= 1, "a version at the guest without a hub")
    assert guest.status()["swarm"]["id"] == host.status()["swarm"]["id"]
    guest.wait(lambda: guest.status()["given"]["groups"] > 0, "answers of the guest")
    assert not (tmp_path / "hf2").exists()
