"""With real nodes, a friend exports the branch that it lost, and a founder whose disk has died gets the run back."""

import json
import re
import shutil

import pytest

from p2prl import attach
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import address
from tests.e2e.test_continue import swarm_of
from tests.e2e.test_joining import IDLE, owner_at
from tests.e2e.test_own_task import p2prl

pytestmark = pytest.mark.slow


def test_the_last_version_of_a_lost_branch_is_exported_bit_for_bit(make_node, tmp_path):
    def export(folder, *options):
        return json.loads(p2prl(friend.home, "export", folder, "--json", *options))

    file = write_recipe(tmp_path)
    founder, friend = map(make_node, ("founder", "friend"))
    friend.start(recipe=file).wait(lambda: friend.step() >= 4, "versions of its own")
    friend.kill()  # so that its last version exists only as deltas
    own = export("own")
    founder.start(recipe=file).wait(lambda: founder.step() > 2 * own["step"] + 4, "a longer branch")
    friend.start(*IDLE, "--join", address(founder), "--yes", recipe=file)
    friend.wait(lambda: "branch_dropped" in friend.health(), "a word on the loss")
    notice = friend.health()["branch_dropped"]
    assert founder.end() == friend.end() == 0
    assert "replaces the other" in friend.log
    p2prl(friend.home, "weights", "gc")
    assert f"lost {own['step']} versions" in notice["message"] and own["version"] in p2prl(friend.home, "weights")
    saved = export("saved", *notice["fix"].split()[-2:])
    assert (saved["version"], saved["weights_hash"]) == (own["version"], own["weights_hash"])
    assert own["version"] in p2prl(friend.home, "export", "other", "--dropped", "9999", code=2)


def test_members_accept_a_new_owner_by_hand_and_then_follow_its_recipes_by_themselves(make_node, tmp_path):
    def peers_of(node):
        return node.status().get("swarm", {}).get("peers_alive")

    file = write_recipe(tmp_path, {"learner.last_version": 3})
    founder = make_node("founder").start(recipe=file)
    address(founder)
    invite = attach(founder.home).invite()
    friend, away = (make_node(name).start(*IDLE, recipe=invite) for name in ("friend", "away"))
    friend.wait(lambda: friend.step() == away.step() == 3, "the last version")
    lost = owner_at(friend, file)
    first = swarm_of(friend)
    founder.end()
    shutil.rmtree(founder.home)

    address(founder.start(*IDLE, "--join", address(friend), recipe=file))
    founder.wait(
        lambda: len(json.loads(p2prl(founder.home, "swarm", "roster", "--json"))["members"]) == 2, "both friends"
    )
    assert "this node only 0" in p2prl(founder.home, "swarm", "revoke", lost, "--yes", code=2)
    founder.end()
    founder.start("--role", "learner", recipe=file).wait(lambda: founder.step() == 3, "the weights from a friend")
    away.end()
    assert f"swarm revoke {lost}" in p2prl(founder.home, "swarm", "revoke", "--yes", code=2)
    offered = re.search(r"recipe follow (\w+)", p2prl(founder.home, "swarm", "revoke", lost, "--yes"))[1]
    founder.wait(lambda: swarm_of(founder).startswith(offered), "the successor")
    for node in (friend, away):
        if node is away:
            away.start(*IDLE, recipe=invite)
        node.wait(lambda node=node: "replace the swarm's owner" in str(node.health()), "the offer")
        assert offered in p2prl(node.home, "recipe", "follow", code=2)
        assert (swarm_of(node), owner_at(node, file)) == (first, lost)
        p2prl(node.home, "recipe", "follow", offered)
        node.wait(lambda node=node: swarm_of(node).startswith(offered) and peers_of(node), "the new owner")

    away.end()
    longer = json.loads(p2prl(founder.home, "recipe", "continue", "--set", "learner.last_version=9", "--json"))
    away.start(*IDLE, recipe=invite)
    away.wait(lambda: swarm_of(friend) == swarm_of(away) == longer["swarm"], "the owner's next recipe")
    assert longer["step"] == 3
    p2prl(founder.home, "swarm", "revoke", away.status()["node"]["peer_id"], "--yes")
    away.wait(lambda: "not_member" in away.health(), "a word on the removal")
