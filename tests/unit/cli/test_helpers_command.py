"""`p2prl swarm helpers`, `accept` and `revoke`, with the founder's key here or on another machine."""

import json
import shutil

import pytest

from p2prl import recipe
from p2prl.cli.swarm import accept, commands
from p2prl.core.helper_list import Helpers
from p2prl.network.transport import MAX_CALL_BYTES
from p2prl.records import MAX_FOLLOWED, MAX_HELPERS, HelperList
from p2prl.runtime import codec
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.telemetry.status import HelperRow
from tests import factories
from tests.e2e.recipe_files import write_recipe
from tests.successors import successor_of
from tests.unit.cli.test_swarm_command import p2prl, rosters_of

ANN, BOB, EVE, CARL, DORA = (factories.identity(number).peer_id for number in range(1, 6))
SUMS = ("--recipe", "sums")


def found(tmp_path, *options, committee=4):
    path = write_recipe(tmp_path, {"learner.committee": committee}, name="draft")
    p2prl(tmp_path / "a", "create", path, "--name", "sums", *options)
    return tmp_path / "a"


def helpers_of(root):
    home = Home.locate(root)
    return Helpers(recipe.find("sums", (home.recipes,))[0], home)


def test_helpers_are_accepted_and_revoked_without_a_new_roster(tmp_path):
    root = found(tmp_path)
    assert "Accepted 2 helpers" in p2prl(root, "accept", ANN, BOB, *SUMS).output
    listed = json.loads(p2prl(root, "helpers", *SUMS, "--json").stdout)["helpers"]
    assert {row["peer_id"]: row["state"] for row in listed} == {ANN: "accepted", BOB: "accepted"}
    p2prl(root, "revoke", factories.identity(1).name, *SUMS)
    assert helpers_of(root).accepted == {BOB} and rosters_of(root, "sums").number == 1
    assert not rosters_of(root, "sums").may_learn(BOB) and helpers_of(root).revoked == (ANN,)
    assert "not a valid" in p2prl(root, "roster", "p2prl-helpers:…", *SUMS, fails=True).output


def test_offers_are_accepted_by_name_or_all_at_once_but_a_shared_name_is_refused(tmp_path, monkeypatch):
    root = found(tmp_path)
    rows = tuple(
        HelperRow(peer_id=peer, name=name, state="offered", is_offering=True)
        for peer, name in ((ANN, "ann"), (BOB, "bob\x1b[31m"), (EVE, "ann"))
    )
    for module in (accept, commands):
        monkeypatch.setattr(module, "list_helpers", lambda home, swarm: (rows, True))
    shown = p2prl(root, "helpers", *SUMS).output
    assert "\x1b" not in shown and "swarm accept --recipe sums --all" in shown
    refusal = p2prl(root, "accept", "ann", *SUMS, fails=True).output
    assert ANN in refusal and EVE in refusal and not helpers_of(root).accepted
    p2prl(root, "accept", "carl", *SUMS, fails=True)
    p2prl(root, "accept", rows[1].name, *SUMS)
    assert helpers_of(root).accepted == {BOB}
    p2prl(root, "accept", "--all", *SUMS)
    assert helpers_of(root).accepted == {ANN, BOB, EVE}


@pytest.mark.parametrize(("encoding", "newline"), [("utf-8", "\n"), ("utf-8-sig", "\r\n")])
def test_an_offline_key_revokes_a_helper_and_goes_back_with_one_file(tmp_path, encoding, newline):
    key = ("--key", str(tmp_path / "founder.key"))
    file = tmp_path / "signed.txt"
    safe = found(tmp_path, "--learner", EVE, *key)
    node = tmp_path / "node"
    shutil.copytree(Home.locate(safe).recipes, Home.locate(node).recipes)
    p2prl(safe, "accept", ANN, BOB, *SUMS, *key, "--out", str(file))
    first = file.read_text()
    p2prl(node, "roster", str(file), *SUMS)
    assert helpers_of(node).accepted == {ANN, BOB}
    p2prl(safe, "revoke", ANN, "--go-on-from", 64 * "0", *SUMS, *key, "--out", str(file))
    file.write_text(file.read_text(), encoding, newline=newline)
    p2prl(node, "roster", str(file), *SUMS)
    assert helpers_of(node).accepted == {BOB} and rosters_of(node, "sums").newest.since == 2
    p2prl(node, "roster", str(file), *SUMS)  # Both are in force, so a script may repeat this.
    assert "not taken" in p2prl(node, "roster", first, *SUMS, fails=True).output and helpers_of(node).accepted == {BOB}


def with_laptop(tmp_path):
    """Return a node with the learners Ann and Bob, a copy of its home, and the options for the key."""
    key = (*SUMS, "--key", str(tmp_path / "founder.key"))
    node = found(tmp_path, "--learner", ANN, "--learner", BOB, *key[2:])
    return node, shutil.copytree(node, tmp_path / "b"), key


def test_lists_of_helpers_from_two_computers_keep_the_revocations_of_both(tmp_path):
    node, laptop, key = with_laptop(tmp_path)
    file = str(tmp_path / "signed.txt")
    p2prl(node, "accept", EVE, CARL, *key, "--out", file)
    p2prl(laptop, "roster", file, *SUMS)
    p2prl(node, "revoke", EVE, *key)
    p2prl(node, "accept", DORA, *key)
    p2prl(laptop, "revoke", CARL, *key, "--out", file)
    p2prl(node, "roster", file, *SUMS)
    assert helpers_of(node).accepted == {DORA} and {*helpers_of(node).revoked} == {EVE, CARL}
    p2prl(node, "roster", *SUMS, "--out", file)
    p2prl(laptop, "roster", file, *SUMS)
    p2prl(laptop, "accept", EVE, *key, "--out", file)  # This time, the founder knows of the revocation.
    p2prl(node, "roster", file, *SUMS)
    assert helpers_of(node).accepted == {DORA, EVE} and len(helpers_of(node).lists) == 1


@pytest.mark.parametrize("goes_back", [(), ("--go-on-from", 64 * "0")])
@pytest.mark.parametrize("ahead", ["node", "laptop"])
def test_rosters_from_two_computers_keep_the_revocations_of_both(tmp_path, ahead, goes_back):
    node, laptop, key = with_laptop(tmp_path)
    file = str(tmp_path / "signed.txt")
    p2prl(node, "revoke", ANN, *key, *goes_back)
    p2prl(laptop, "revoke", BOB, *key)
    p2prl(node if ahead == "node" else laptop, "roster", "--renew", *key)
    p2prl(laptop, "roster", *SUMS, "--out", file)
    assert "not taken" in p2prl(node, "roster", file, *SUMS, fails=True).output
    assert rosters_of(node, "sums").learners() == (BOB,)
    p2prl(node, "roster", *SUMS, "--out", file)
    p2prl(laptop, "roster", file, *key, "--out", file)
    p2prl(node, "roster", file, *SUMS)
    assert not rosters_of(node, "sums").learners() and bool(rosters_of(node, "sums").newest.since) == bool(goes_back)
    p2prl(laptop, "roster", "--add", ANN, *key, "--out", file)
    p2prl(node, "roster", file, *SUMS)
    assert rosters_of(node, "sums").learners() == (ANN,)


def test_an_older_roster_fails_but_the_list_of_helpers_beside_it_is_taken(tmp_path):
    node, laptop, key = with_laptop(tmp_path)
    file = str(tmp_path / "signed.txt")
    p2prl(node, "roster", "--renew", *key)
    p2prl(laptop, "accept", EVE, *key)
    p2prl(laptop, "roster", *SUMS, "--out", file)
    assert "roster 2 here is newer" in p2prl(node, "roster", file, *SUMS, fails=True).output
    assert helpers_of(node).accepted == {EVE}


def test_an_old_list_stays_replaced_after_any_number_of_later_ones(tmp_path):
    root = found(tmp_path)
    helpers, founder = helpers_of(root), Identity.load(Home.locate(root).founder)
    helpers.sign(founder, 0, revoke=[ANN])
    old = helpers.signed
    for _ in range(MAX_FOLLOWED + 2):
        helpers.sign(founder, 0, accept=[ANN])
        assert not helpers.take(old) and helpers.accepted == {ANN}


def test_the_list_survives_damage_while_the_node_runs_and_holds_in_a_successor(tmp_path):
    root = found(tmp_path)
    p2prl(root, "accept", ANN, *SUMS)
    home = Home.locate(root)
    first = recipe.find("sums", (home.recipes,))[0]
    running = helpers_of(root)
    home.of(first.root_id).helpers.write_bytes(b"damaged")
    running.reload()
    assert Helpers(successor_of(first, first.start, learner={"learning_rate": 1e-4}), home).accepted == {ANN}


def test_the_longest_list_fits_into_a_call_and_a_longer_one_is_refused(tmp_path):
    root = found(tmp_path)
    crowd = [
        factories.identity(1).peer_id,
        *(Identity.create(tmp_path / f"{n}.key").peer_id for n in range(MAX_HELPERS)),
    ]
    p2prl(root, "accept", *crowd[1:], *SUMS)
    assert "Revoke some" in p2prl(root, "accept", crowd[0], *SUMS, fails=True).output
    assert len(helpers_of(root).accepted) == MAX_HELPERS
    longest = HelperList(2**53, tuple(crowd[1:]), tuple(crowd[1:]), (bytes(12),) * MAX_FOLLOWED)
    assert len(codec.sign_record(longest, factories.identity(1), bytes(32))) < min(
        codec.limit_of(HelperList), MAX_CALL_BYTES
    )


def test_a_swarm_without_a_committee_says_how_to_get_one(tmp_path):
    root = found(tmp_path, committee=1)
    assert "learner.committee" in p2prl(root, "accept", ANN, *SUMS, fails=True).output
