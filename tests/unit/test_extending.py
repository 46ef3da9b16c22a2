"""The package that docs/extending.md shows works as it stands there."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import torch

from p2prl import recipe
from p2prl.objectives import Batch, find_objective
from p2prl.runtime import fork_server
from tests import plugins
from tests.architecture.test_readme import commands

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs" / "extending.md").read_text()


@pytest.fixture
def site(tmp_path, monkeypatch):
    """The page's files, laid out as pip installs them."""
    listings = re.findall(r"^```\w+\n(# \w+\.\w+\n.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
    site = plugins.install_listings(tmp_path / "site", listings)
    monkeypatch.syspath_prepend(site)
    return site


@pytest.mark.slow
def test_the_commands_use_all_three_entry_points(site, tmp_path):
    environ = os.environ | {"PYTHONPATH": f"{site}:{ROOT}", "P2PRL_HOME": str(tmp_path / "home")}
    environ.pop(fork_server.SOCKET, None)  # that of other tests has not this PYTHONPATH
    for program, *words in commands(PAGE):
        if program == "bin/p2prl":
            done = subprocess.run(
                [sys.executable, "-m", "p2prl", *words], cwd=tmp_path, env=environ, capture_output=True, text=True
            )
            assert done.returncode == 0, done.stderr
    written = recipe.load(tmp_path / "doubles.toml")
    assert (written.objective.name, written.objective.options) == ("capped", {"cap": 3.0})
    report = json.loads(done.stdout)
    assert report["engine"] == "plain 1.0 float32"
    assert written.environment.name == "my-rl:doubles" and report["reward_mean"] > 0


def test_the_objective_caps_its_ratios(site):
    batch = Batch(
        group=torch.tensor([0, 0]),
        mask=torch.ones(2, 1, dtype=torch.bool),
        behavior_logp=torch.tensor([[-5.0], [-1.0]]),
        reward=torch.tensor([1.0, 0.0]),
        age=torch.zeros(2, 1, dtype=torch.long),
    )
    logp = torch.full((2, 1), -1.0, requires_grad=True)
    loss, metrics = find_objective("capped")(batch, logp, cap=3.0)
    loss.backward()
    assert logp.grad.flatten().tolist() == [-0.75, 0.25]
    assert metrics == {"token_capped": 0.5}
