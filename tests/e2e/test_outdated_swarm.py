"""A swarm without an owner, which an earlier release began, is served as it is and then continued with its members."""

from pathlib import Path

import pytest

import p2prl
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.members.removal import former_members
from p2prl.runtime.paths import Home
from tests.releases.frozen_homes import unpack
from tests.releases.shell import Shell

pytestmark = pytest.mark.slow


def test_its_members_get_the_weights_and_follow_once(make_node, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    unpack("0.1.0", Path())
    founder = make_node("founder", tmp_path / "home").start(recipe="task")
    founder.wait(lambda: "outdated" in founder.health(), "the notice")
    head = founder.step()
    assert "recipe continue" in founder.health()["outdated"]["fix"] and "recipe continue" in founder.log
    assert founder.descendants() and not any("trainer" in " ".join(each.cmdline()) for each in founder.descendants())
    with pytest.raises(p2prl.ConfigError, match="recipe continue"):
        p2prl.attach("home").wait_for_version(head + 1)

    friend = make_node("friend").start("--role", "rollout", recipe=p2prl.attach("home").invite())
    friend.wait(lambda: friend.step() == head and "outdated" in friend.health(), "the weights")
    peer = friend.status()["node"]["peer_id"]
    founder.wait(lambda: peer in former_members(read_versions(Home.locate("home")), ""), "the friend")
    assert founder.step() == head

    made = p2prl.attach("home").continue_with()
    friend.wait(lambda: "recipe follow" in friend.health().get("successor", {}).get("fix", ""), "the successor")
    assert "outdated" not in friend.health()
    Shell("friend", make_node, {})("recipe follow")
    friend.wait(lambda: friend.status().get("swarm", {}).get("id") == made.swarm, "the switch")
    friend.wait(lambda: friend.step() > head and friend.status()["given"]["groups"], "training")
    assert "#key=" in p2prl.attach("friend").invite()


def test_the_address_alone_admits_nobody_to_a_shipped_recipe(make_node):
    owner = make_node("owner").start("--role", "relay", recipe="addition")
    owner.wait(lambda: owner.status().get("swarm", {}).get("addresses"), "an address")
    stranger = make_node("stranger").start("--join", owner.status()["swarm"]["addresses"][0], recipe="addition")
    assert stranger.process.wait(60) == 2 and "p2prl invite" in stranger.log
