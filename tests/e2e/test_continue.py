"""A founder changes a running swarm twice; its members follow, one of them only after it was away for both changes."""

import json
import shutil
from pathlib import Path

import pytest

from p2prl.api.client import Daemon
from p2prl.models.state import state_hash
from p2prl.node.storage.stored_versions import read_versions
from p2prl.runtime.paths import Home
from tests import hub_server
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_own_task import IMPORTED, p2prl, ran_the_file

pytestmark = pytest.mark.slow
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
    mine = Path(write_recipe(tmp_path, {"learner.checkpoint_every": 2}, "mine"))
    p2prl(founder.home, "swarm", "create", "mine.toml", "--name", "sums")
    founder.start("--role", "learner", recipe="sums")
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    invite = json.loads(p2prl(founder.home, "invite", "--json"))["invite"]
    member.start("--trust-code", recipe=invite)  # which must not count for code that comes later
    away.start("--role", "rollout", recipe=invite)
    away.wait(lambda: away.step() >= 3 and member.step() >= 3, "versions at both members")
    keys = [node.status()["node"]["peer_id"] for node in (founder, member, away)]
    assert away.end() == 0

    edit(mine, "learning_rate = 0.0015", "learning_rate = 5e-5")
    first = json.loads(p2prl(founder.home, "recipe", "continue", "mine.toml", "--json"))
    assert first["changes"] == ["learner.learning_rate: 0.0015 → 5e-05"]
    assert first["step"] >= 3 and first["optimiser_step"] is None, "a schedule-free lead does not suit a lower rate"
    member.wait(
        lambda: swarm_of(member) == first["swarm"] and member.step() > first["step"] + 3, "versions of the successor"
    )
    assert 0 < member.status()["training"]["last"]["lr"] <= 5e-5

    (tmp_path / "rewards.py").write_text(REWARDS)
    mine.write_text(f'{mine.read_text()}\n[reward]\nfile = "rewards.py"\nfunctions = ["correct"]\n')
    assert "new code" in p2prl(founder.home, "recipe", "continue", "mine.toml", code=2)
    second = json.loads(p2prl(founder.home, "recipe", "continue", "mine.toml", "--trust-code", "--json"))
    assert second["parent"] == first["swarm"] and second["step"] > first["step"]
    assert second["optimiser_step"] is not None
    founder.wait(lambda: swarm_of(founder) == second["swarm"], "the second successor")
    away.start("--role", "rollout", recipe=invite)

    nodes = (founder, member, away)
    for node in nodes:
        node.wait(
            lambda node=node: swarm_of(node) == second["swarm"] and node.step() > second["step"], "the last successor"
        )
    assert [node.status()["node"]["peer_id"] for node in nodes] == keys
    assert "optimiser taken from the checkpoint" in founder.log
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


@pytest.mark.long
def test_friends_continue_lora_on_a_local_folder_and_a_late_one_joins_by_the_old_invite(make_node, tmp_path):
    host, friend, late = (make_node(name) for name in ("host", "friend", "late"))
    model = hub_server.make(tmp_path / "model")
    task = ("--env", "addition", "--param", "digits=1", "--set", "learner.groups_per_step=4")
    p2prl(host.home, "recipe", "new", "sums", "--model", "folder:model", *task, "--set", "learner.training=lora")
    shutil.rmtree(model)
    host.start(recipe=str(tmp_path / "sums.toml"))
    host.wait(lambda: host.step() >= 1, "a first version")
    invite = json.loads(p2prl(host.home, "invite", "--json"))["invite"]
    friend.start("--role", "rollout", "--set", "swarm.follow=false", recipe=invite)
    friend.wait(lambda: friend.step() >= 2, "versions at the friend")
    assert "from peers" in friend.log

    made = json.loads(p2prl(host.home, "recipe", "continue", "--set", "sampling.group_size=4", "--json"))
    friend.wait(lambda: "successor" in friend.health(), "a word on the successor")
    assert swarm_of(friend) != made["swarm"] and "recipe follow" in friend.health()["successor"]["fix"]
    host.wait(lambda: swarm_of(host) == made["swarm"] and host.step() > made["step"], "a version of the successor")
    p2prl(friend.home, "recipe", "follow")
    late.start("--role", "rollout", recipe=invite)
    for node in (friend, late):
        node.wait(lambda node=node: swarm_of(node) == made["swarm"] and node.step() > made["step"], "the successor")
        node.wait(lambda node=node: node.status()["given"]["admitted"], "admitted rollouts")
    p2prl(late.home, "export", "out", "--version", str(made["step"]))
    assert "sampling.group_size: 8 → 4" in (tmp_path / "out" / "README.md").read_text()


@pytest.mark.long
def test_a_member_waits_in_the_old_swarm_while_nobody_has_the_start_and_a_card_outlives_the_change(make_node, tmp_path):
    founder, member, stranger = (make_node(name) for name in ("founder", "member", "stranger"))
    p2prl(founder.home, "swarm", "create", "addition", "--name", "sums")
    founder.start(recipe="sums")
    founder.wait(lambda: founder.step() >= 1, "a first version")
    address = founder.status()["swarm"]["addresses"][0]
    card = json.loads(p2prl(founder.home, "--json", "swarm", "card", "--address", address))
    member.start("--role", "relay", recipe=json.loads(p2prl(founder.home, "invite", "--json"))["invite"])
    member.wait(lambda: member.step() >= 1, "a version at the member")
    assert member.end() == 0
    founder.wait(lambda: founder.step() > member.step_at_rest() + 1, "versions that the member lacks")
    made = json.loads(p2prl(founder.home, "recipe", "continue", "--set", "sampling.group_size=4", "--json"))
    founder.wait(lambda: swarm_of(founder) == made["swarm"] and founder.step() > made["step"], "the successor")

    start = Home.locate(founder.home).of(bytes.fromhex(made["swarm"])).start
    hidden = start.rename(tmp_path / "hidden")
    member.start("--role", "relay", recipe="")
    member.wait(lambda: "neither this disk" in member.health().get("successor", {}).get("message", ""), "the cause")
    assert member.now() == "paused" and member.step() >= 1
    hidden.rename(start)
    p2prl(stranger.home, "swarms", "add", card["card"])
    assert [each["lives"] for each in json.loads(p2prl(stranger.home, "swarms", "--json"))] == [True]
    stranger.start("--role", "relay", recipe=card["name"])
    for node in (stranger, member):
        node.wait(lambda node=node: swarm_of(node) == made["swarm"] and node.step() > made["step"], "the successor")
