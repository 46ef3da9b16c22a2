"""Real nodes join a new, private swarm in the ways of scripts: by the recipe's file, and by the invite in the status."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from rich.pretty import pretty_repr

from p2prl import attach
from p2prl import recipe as recipes
from p2prl.api.client import Daemon
from p2prl.core.members import Members
from p2prl.peers.invites import parse_invite
from p2prl.runtime.paths import Home
from tests.e2e.conftest import DEADLINE_S
from tests.e2e.recipe_files import write_recipe
from tests.e2e.test_chaos import address
from tests.e2e.test_own_task import p2prl
from tests.unit.cli.homes import add_versions

pytestmark = pytest.mark.slow
IDLE = ("--role", "relay")


def owner_at(node, file):
    return Members(Home.locate(node.home), recipes.load(Path(file)).root_id).owner


def invite_in_status(node):
    address(node)
    return json.loads(p2prl(node.home, "status", "--json"))["swarm"]["invite"]


def assert_joins(node, founder, file):
    node.wait(lambda: node.status().get("swarm", {}).get("peers_alive"), "a peer")
    assert owner_at(node, file) == founder.status()["node"]["peer_id"]


def assert_refused(node, file):
    assert node.process.wait(DEADLINE_S) == 2, node.log
    assert f"--home {node.home} run 'INVITE'" in node.log and not owner_at(node, file)


def test_a_file_with_a_key_admits_until_the_first_removal_and_the_status_never_does(make_node, tmp_path):
    file = write_recipe(tmp_path)
    founder = make_node("founder").start(*IDLE, "--set", "log.level=debug", recipe=file)
    assert "#" not in invite_in_status(founder)
    invite = attach(founder.home).invite()
    by_invite = make_node("by-invite").start(*IDLE, recipe=invite)
    assert_joins(by_invite, founder, file)
    by_file = make_node("by-file").start(*IDLE, "--join", address(by_invite), recipe=file)
    assert_joins(by_file, founder, file)

    daemon = Daemon.find(Home.locate(founder.home))
    status = attach(founder.home).status()
    shown = [
        repr(status),
        pretty_repr(status),
        p2prl(founder.home, "status"),
        p2prl(founder.home, "status", "--json"),
        p2prl(founder.home, "recipe", "show", file),
    ]
    shown += [next(data for kind, data in daemon.events("status") if kind == "status").decode()]
    shown += [daemon.get(route).decode() for route in ("/metrics", "/api/v1/recipe", "/api/v1/doctor", "/api/v1/logs")]
    shown += [path.read_text("latin-1") for path in tmp_path.rglob("*") if path.is_file() and str(path) != file]
    for secret in (recipes.find_key(file), parse_invite(invite).ticket.secret):
        assert not any(secret.hex() in text for text in shown)

    p2prl(founder.home, "swarm", "revoke", "--yes")
    assert_refused(make_node("late-file").start(*IDLE, "--join", address(founder), recipe=file), file)
    assert_refused(make_node("late-invite").start(*IDLE, recipe=invite), file)


def test_a_swarm_without_a_key_admits_by_its_invite_alone(make_node, tmp_path):
    file = write_recipe(tmp_path, {"admission_key": None})
    keyed = write_recipe(tmp_path, {}, "keyed")
    founder = make_node("founder").start(*IDLE, recipe=file)
    assert "#" not in invite_in_status(founder)
    friend = make_node("friend")
    for each in (file, keyed):
        assert_refused(friend.start(*IDLE, "--join", address(founder), recipe=each), file)
    assert_joins(friend.start(*IDLE, recipe=attach(founder.home).invite()), founder, file)


def test_a_friend_waits_for_an_absent_founder_and_one_who_began_alone_joins_too(make_node, tmp_path):
    file = write_recipe(tmp_path)
    founder, hasty = (make_node(name).start(*IDLE, recipe=file) for name in ("founder", "hasty"))
    at = address(founder)
    address(hasty)
    assert founder.end() == hasty.end() == 0
    early = make_node("early").start(*IDLE, "--join", at, recipe=file)
    early.wait(lambda: "keeps trying" in early.log, "a word on the absent founder")
    assert not owner_at(early, file)
    founder.start(*IDLE, "--set", f"swarm.port={at.split('/')[4]}", recipe=file)
    assert_joins(early, founder, file)
    assert_joins(hasty.start(*IDLE, "--join", at, recipe=file), founder, file)


def test_a_home_that_has_trained_alone_joins_only_with_consent(make_node, tmp_path):
    file = write_recipe(tmp_path)
    founder, hasty = (make_node(name).start(*IDLE, recipe=file) for name in ("founder", "hasty"))
    at, _ = address(founder), address(hasty)
    assert hasty.end() == 0
    recipe = recipes.load(Path(file))
    add_versions(Home.locate(hasty.home).of(recipe.swarm_id), 3, (3,), recipe=recipe)
    alone = owner_at(hasty, file)
    assert hasty.start(*IDLE, "--join", at, recipe=file).process.wait(DEADLINE_S) == 2
    assert "add --yes" in hasty.log and owner_at(hasty, file) == alone
    assert_joins(hasty.start(*IDLE, "--join", at, "--yes", recipe=file), founder, file)


def test_the_first_node_behind_a_relay_founds_the_swarm_and_the_next_one_joins_it(make_node, tmp_path):
    file = write_recipe(tmp_path)
    command = [sys.executable, "-m", "p2prl", "--home", tmp_path / "relay", "relay"]
    command += ["--set", "swarm.host=127.0.0.1", "--set", "swarm.port=0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as relay:
        try:
            at = relay.stdout.readline().strip()
            founder = make_node("founder").start(*IDLE, "--join", at, recipe=file)
            address(founder)
            assert_joins(make_node("friend").start(*IDLE, "--join", at, recipe=file), founder, file)
        finally:
            relay.terminate()
