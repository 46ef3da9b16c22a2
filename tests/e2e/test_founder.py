"""A swarm with a founder, over real libp2p: a stranger only draws, and one new roster takes the swarm from a stolen key."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.e2e.recipe_files import write_recipe

pytestmark = pytest.mark.slow


def p2prl(home: Path, *args: str) -> str:
    command = [sys.executable, "-m", "p2prl", "--home", str(home), *args]
    return subprocess.run(command, capture_output=True, text=True, timeout=100, check=True).stdout


def test_10_learners_change_with_the_roster_and_the_swarm_goes_on_from_its_version(make_node, tmp_path) -> None:
    host, guest = make_node("host"), make_node("guest")
    recipe = write_recipe(tmp_path, {"learner.max_age": 256})  # keeps version 2 while the commands start
    assert "nobody trains" in p2prl(host.home, "swarm", "create", recipe, "--name", "sums")
    host.start(recipe="sums")
    host.wait(lambda: host.step() >= 1, "first version")
    guest.start(recipe=json.loads(p2prl(host.home, "--json", "invite"))["invite"])
    guest.wait(lambda: guest.step() >= 4 and guest.status()["swarm"]["leader"], "versions and a lease at the guest")
    mine, other = (node.status()["node"]["peer_id"] for node in (host, guest))
    assert "only learners that the founder names" in guest.log and guest.status()["swarm"]["leader"] == mine

    p2prl(host.home, "swarm", "roster", "--add", other)
    p2prl(host.home, "swarm", "revoke", mine, "--go-on-from", "2")

    def start_and_learner(node: Any) -> tuple[str, str]:
        roster = json.loads(p2prl(node.home, "--json", "swarm", "roster"))
        ids = {each["step"]: each["id"] for each in roster["versions"]}
        return ids.get(2, ""), node.status()["swarm"]["leader"]

    start = json.loads(p2prl(host.home, "--json", "swarm", "roster"))["go_on_from"]
    for node in (guest, host):
        node.wait(lambda node=node: start_and_learner(node) == (start, other), "a new learner on the chosen version")
    step = host.step()
    host.wait(lambda: host.step() > step, "versions by the new learner")
