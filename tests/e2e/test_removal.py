"""With real nodes, a founder shuts out the holder of a leaked invite, and takes versions back."""

import json

import pytest

from p2prl import attach
from p2prl.api.client import Daemon
from p2prl.peers.invites import parse_invite
from p2prl.runtime.paths import Home
from tests.e2e.conftest import DEADLINE_S
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_own_task import p2prl

pytestmark = pytest.mark.slow


def gather(make_node, recipe):
    """Return a founder, a friend and another member that all have a trained version, and their invite."""
    founder = make_node("founder").start(recipe=recipe)
    founder.wait(lambda: founder.status().get("swarm", {}).get("addresses"), "addresses")
    invite = attach(founder.home).invite()
    friend, other = (
        make_node(name).start("--role", "relay", "--set", f"node.name={name}", recipe=invite)
        for name in ("friend", "other")
    )
    for node in (friend, other):
        node.wait(lambda node=node: node.step() >= 2, "versions")
    founder.wait(lambda: {"friend", "other"} <= {row.name for row in attach(founder.home).peers()}, "both names")
    return founder, friend, other, invite


def test_the_owner_of_a_new_swarm_removes_a_member_while_a_friend_is_away(make_node, tmp_path):
    founder, friend, other, invite = gather(make_node, write_recipe(tmp_path))
    assert "only the swarm's owner" in p2prl(other.home, "swarm", "revoke", "friend", "--yes", code=2)
    assert friend.end() == 0
    assert "--yes" in p2prl(founder.home, "swarm", "revoke", "other", code=2)
    p2prl(founder.home, "swarm", "revoke", "other", "--yes")
    new_invite = attach(founder.home).invite()
    last_step = founder.step()

    again = make_node("new-key").start("--role", "relay", recipe=invite)
    friend.start("--role", "relay", recipe=invite)
    friend.wait(lambda: friend.step() >= last_step + 3, "later versions at the friend")
    other.wait(lambda: "not_member" in other.health(), "a word on the removal")
    assert again.process.wait(DEADLINE_S) == 2 and "current invite" in again.log
    assert other.step() <= last_step and not Home.locate(again.home).recipes.exists()
    assert parse_invite(attach(friend.home).invite()).ticket == parse_invite(new_invite).ticket

    daemon = Daemon.find(Home.locate(founder.home))
    (kept,) = json.loads(daemon.get("/api/v1/members"))["members"]
    assert json.loads(daemon.post("/api/v1/revoke", {"keep": [], "remove": [kept]}))["members"] == {}
    friend.wait(lambda: "not_member" in friend.health(), "a word on the removal from the page")
    routes = ("status", "peers", "members", "logs", "config", "recipe", "doctor")
    shown = "".join(daemon.get(f"/api/v1/{route}").decode() for route in routes) + founder.log + friend.log + again.log
    secrets = {parse_invite(each).ticket.secret.hex() for each in (invite, new_invite, attach(founder.home).invite())}
    assert len(secrets) == 3 and not any(secret in shown for secret in secrets)


@pytest.mark.long
def test_the_owner_of_a_shipped_recipe_takes_versions_back(make_node):
    founder, friend, _, _ = gather(make_node, "addition")
    start = friend.step()
    friend.wait(lambda: friend.step() > start + 3, "later versions")

    def ids():
        versions = json.loads(p2prl(friend.home, "swarm", "roster", "--json"))["versions"]
        return {each["id"] for each in versions if each["step"] > start}

    discarded = ids()
    p2prl(founder.home, "swarm", "roster", "--go-on-from", str(start))
    friend.wait(lambda: (now := ids()) and now.isdisjoint(discarded), "versions on the new branch")
