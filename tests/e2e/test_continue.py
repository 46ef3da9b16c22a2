"""A founder changes a running swarm twice; its members follow, one of them only after it was away for both changes."""

import json
from pathlib import Path

import pytest

from p2prl.cli.client import Daemon
from p2prl.models.state import state_hash
from p2prl.node.stored_versions import read_versions
from p2prl.recipe import find
from p2prl.runtime.paths import Home
from tests.e2e.test_own_task import IMPORTED, p2prl, ran_the_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
REWARDS = f"""
print({IMPORTED!r}, flush=True)

def correct(completions, answer, **columns):
    return [10.0 * (text == right) for text, right in zip(completions, answer)]
"""


def swarm_of(node):
    return node.status().get("swarm", {}).get("id", "")


def edit(path: Path, old: str, new: str) -> None:
    assert old in path.read_text()
    path.write_text(path.read_text().replace(old, new))


def test_three_nodes_end_on_the_last_successor_with_the_trained_weights(make_node, tmp_path):
    founder, member, away = (make_node(name) for name in ("founder", "member", "away"))
    mine = tmp_path / "mine.toml"
    mine.write_text(find("addition")[1].replace("max_age = 16", "max_age = 64\ncheckpoint_every = 2"))
    p2prl(founder.home, "swarm", "create", "mine.toml", "--name", "sums")
    founder.start("--role", "learner", recipe="sums")
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    invite = json.loads(p2prl(founder.home, "invite", "--json"))["invite"]
    member.start("--trust-code", recipe=invite)  # which must not count for code that comes later
    away.start("--role", "rollout", recipe=invite)
    away.wait(lambda: away.step() >= 3 and member.step() >= 3, "versions at both members")
    keys = [node.status()["node"]["peer_id"] for node in (founder, member, away)]
    assert away.end() == 0

    edit(mine, "learning_rate = 2e-4", "learning_rate = 5e-5")
    first = json.loads(p2prl(founder.home, "recipe", "continue", "mine.toml", "--json"))
    assert first["changes"] == ["learner.learning_rate: 0.0002 → 5e-05"]
    assert first["step"] >= 3 and first["optimiser_step"] is not None
    member.wait(
        lambda: swarm_of(member) == first["swarm"] and member.step() > first["step"], "a version of the successor"
    )
    assert 0 < member.status()["training"]["last"]["lr"] <= 5e-5
    assert "optimiser taken from the checkpoint" in founder.log

    (tmp_path / "rewards.py").write_text(REWARDS)
    mine.write_text(f'{mine.read_text()}\n[reward]\nfile = "rewards.py"\nfunctions = ["correct"]\n')
    assert "new code" in p2prl(founder.home, "recipe", "continue", "mine.toml", code=2)
    second = json.loads(p2prl(founder.home, "recipe", "continue", "mine.toml", "--trust-code", "--json"))
    assert second["parent"] == first["swarm"] and second["step"] > first["step"]
    founder.wait(lambda: swarm_of(founder) == second["swarm"], "the second successor")
    away.start("--role", "rollout", recipe=invite)

    nodes = (founder, member, away)
    for node in nodes:
        node.wait(
            lambda node=node: swarm_of(node) == second["swarm"] and node.step() > second["step"], "the last successor"
        )
    assert [node.status()["node"]["peer_id"] for node in nodes] == keys
    assert ran_the_file(founder) and not ran_the_file(member) and not ran_the_file(away)
    trained = read_versions(Home.locate(founder.home)).lineage()[1].version(second["step"])
    for node in nodes:
        versions = read_versions(Home.locate(node.home))
        assert state_hash(versions.home.start) == trained.hash == versions.chain[0].parent.hash
        curves = versions.curves()
        assert min(step for step in curves if "reward" in curves[step]) == 1
        assert curves[first["step"]]["reward"] <= 1 < curves[second["step"] + 1]["reward"]
    assert "downloading version" in away.log
    credit = json.loads(Daemon.find(Home.locate(member.home)).get("/api/v1/credit"))
    assert credit["ever"]["versions"] > member.step() - second["step"]
