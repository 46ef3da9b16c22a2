"""Who becomes a swarm's owner, what an invite may change in a home, and whom a removal means."""

import pytest
from click.testing import CliRunner

from benchmarks.recipes import plain_recipe
from p2prl import recipe as recipes
from p2prl.cli.main import group
from p2prl.config import NodeSection
from p2prl.core.lineage import Lineage, read_successor
from p2prl.core.members import Members, Ticket
from p2prl.errors import ConfigError
from p2prl.node.succession import decide
from p2prl.operations.members.removal import Removal, plan_removal
from p2prl.peers.invites import Invite, invite_text, parse_invite
from p2prl.peers.ownership import settle_owner, take_ticket
from p2prl.runtime.paths import Home, replace_file
from tests.factories import identity
from tests.successors import sign, successor_of

TEXT = "invite_only = true\n" + plain_recipe("addition")[1]
RECIPE = recipes.parse(TEXT, "the test")
ME, ANN, BOB, EVE = (identity(number).peer_id for number in range(4))
TICKET = Ticket(ANN, 1_800_000_000, bytes(range(16)))
INVITE = Invite(RECIPE.swarm_id, (f"/ip4/127.0.0.1/tcp/1/p2p/{ANN}",), bytes(range(16, 32)), TICKET)


@pytest.fixture
def home(tmp_path):
    home = Home.locate(tmp_path)
    home.create()
    identity(0).save(home.identity)
    return home


def test_who_started_a_recipe_alone_can_join_a_friend_only_without_versions(home):
    settle_owner(home, RECIPE, identity(0))
    own = Members(home, RECIPE.root_id).ticket
    settle_owner(home, RECIPE, identity(0))
    assert own.owner == ME and Members(home, RECIPE.root_id).ticket == own
    with pytest.raises(ConfigError, match="would replace"):
        take_ticket(home, RECIPE, TICKET, has_versions=True)
    take_ticket(home, RECIPE, TICKET)
    assert Members(home, RECIPE.root_id).ticket == TICKET


def test_an_owner_whose_file_is_damaged_gets_it_back_from_a_members_invite(home):
    members = Members(home, RECIPE.root_id)
    members.found(identity(0), 1.0, b"", keep=[BOB], remove=[EVE])
    replace_file(home.of(RECIPE.root_id).members, b"damaged")
    with pytest.raises(ConfigError, match="damaged"):
        settle_owner(home, RECIPE, identity(0))
    take_ticket(home, RECIPE, members.ticket, has_versions=True)
    Members(home, RECIPE.root_id).take(members.signed)
    assert (Members(home, RECIPE.root_id).owner, Members(home, RECIPE.root_id).removed) == (ME, {EVE})


def swarm(home, *words):
    replace_file(home.last_recipe, TEXT.encode())
    return CliRunner().invoke(group, ["--home", str(home.state.parent), "swarm", *words])


def test_a_removed_member_is_readmitted_by_name_and_nobody_is_dropped_unasked(home):
    members = Members(home, RECIPE.root_id)
    members.found(identity(0), 1.0, b"")
    members.proven[ANN] = members.proven[BOB] = None
    members.remember({ANN: "ann", BOB: "bob"})
    assert swarm(home, "revoke", "--keep", "bob").exit_code == 2
    assert swarm(home, "revoke", "bob", "--yes").exit_code == 0
    assert "'bob'" in swarm(home, "roster").output.partition("Removed")[2]
    assert swarm(home, "roster", "--add", "bob").exit_code == 0
    members.refresh()
    assert (members.confirmed, members.removed) == ({ME, ANN, BOB}, set())


def test_a_removed_members_successor_is_no_longer_offered(home):
    members = Members(home, RECIPE.root_id)
    members.found(identity(0), 1.0, b"", keep=[EVE])
    lineage = Lineage(RECIPE, home)
    lineage.add(read_successor(sign(RECIPE, successor_of(RECIPE), identity(3)), RECIPE))
    assert [link.signer for link in lineage.newest()] == [EVE]
    members.replace_secret(identity(0), 2.0, [], [EVE])
    assert lineage.newest() == []


def test_an_id_that_is_no_version_takes_nothing_back(home):
    settle_owner(home, RECIPE, identity(0))
    assert "no version" in swarm(home, "roster", "--go-on-from", RECIPE.swarm_id.hex()).output
    assert not home.of(RECIPE.swarm_id).roster.exists()


def test_an_invite_does_not_hand_a_swarm_to_another_owner(home):
    Members(home, RECIPE.root_id).found(identity(0), 1.0, b"", keep=[BOB])
    with pytest.raises(ConfigError, match="another --home"):
        take_ticket(home, RECIPE, TICKET)
    assert Members(home, RECIPE.root_id).owner == ME


def test_a_guest_without_the_secret_is_asked_for_the_invite_and_owns_nothing(home):
    with pytest.raises(ConfigError, match="p2prl invite"):
        take_ticket(home, RECIPE, None)
    replace_file(home.of(RECIPE.root_id).joined, b"")
    replace_file(home.of(RECIPE.root_id).members, b"damaged")
    with pytest.raises(ConfigError, match="p2prl invite"):
        settle_owner(home, RECIPE, identity(0))


def test_a_ticket_survives_a_chat_and_one_that_is_cut_off_is_refused():
    text = invite_text(INVITE)
    assert parse_invite(f"run '{text[:-20]}\n> {text[-20:]} and be done".replace("#", "%23")) == INVITE
    for end in range(text.index("#key") + 2, len(text)):
        with pytest.raises(ConfigError, match="cut off"):
            parse_invite(text[:end])


def test_the_settings_show_an_invite_without_its_secrets():
    text = invite_text(INVITE)
    for pasted in (text, text.replace("#", "%23")):
        shown = NodeSection(recipe=pasted).model_dump_json()
        assert (
            RECIPE.swarm_id.hex()[:8] in shown and TICKET.secret.hex() not in shown and INVITE.secret.hex() not in shown
        )


def test_a_name_must_mean_one_member():
    known = {ANN: "ann", BOB: "bob", EVE: "bob"}
    assert plan_removal(known, [EVE], []) == Removal(keep=(ANN, BOB), remove=(EVE,))
    assert plan_removal(known, [], ["ann"]) == Removal(keep=(ANN,), remove=())
    for remove, keep, why in ((["bob"], [], "several"), (["zed"], [], "no other member"), (["ann"], [ANN], "both")):
        with pytest.raises(ConfigError, match=why):
            plan_removal(known, remove, keep)


def test_a_members_name_cannot_add_lines_to_an_error():
    with pytest.raises(ConfigError) as caught:
        plan_removal({ANN: "ann\x1b[31m\nRemoved:"}, ["zed"], [])
    assert str(caught.value).isprintable()


@pytest.mark.parametrize("words", [[invite_text(INVITE).removeprefix("p2prl://")], ["--join", invite_text(INVITE)]])
def test_the_error_for_a_mistyped_invite_does_not_repeat_its_secrets(home, words):
    result = CliRunner().invoke(group, ["--home", str(home.state.parent), "run", *words])
    assert (
        result.exit_code == 2 and TICKET.secret.hex() not in result.output and INVITE.secret.hex() not in result.output
    )


def test_a_members_successors_do_not_stand_in_the_way_of_the_owners(home):
    take_ticket(home, RECIPE, TICKET)
    lineage = Lineage(RECIPE, home)
    rival = successor_of(RECIPE, learner={"max_age": 9})
    for parent, recipe, signer in (
        (RECIPE, rival, 3),
        (rival, successor_of(rival), 3),
        (RECIPE, successor_of(RECIPE), 1),
    ):
        assert decide(RECIPE, lineage.newest(), True, lambda _: "", "p2prl", ANN).follow is None
        lineage.add(read_successor(sign(parent, recipe, identity(signer), takes_over=parent is rival), RECIPE))
    assert decide(RECIPE, lineage.newest(), True, lambda _: "", "p2prl", ANN).follow.signer == ANN
    assert decide(RECIPE, lineage.newest(), False, lambda _: "", "p2prl", ANN).follow is None


def test_the_invite_of_a_new_owner_is_accepted_and_that_of_the_old_one_then_changes_nothing(home):
    take_ticket(home, RECIPE, TICKET)
    for ticket in (Ticket(BOB, 5, bytes(16)), TICKET):
        take_ticket(home, RECIPE, ticket, has_versions=True, heirs={BOB})
        assert Members(home, RECIPE.root_id).owner == BOB


@pytest.mark.parametrize("friends", [[], [BOB]])
def test_an_owner_whose_node_is_stopped_is_warned_that_members_may_be_ahead(home, friends):
    Members(home, RECIPE.root_id).found(identity(0), 1.0, b"", keep=friends)
    replace_file(home.last_recipe, TEXT.encode())
    words = ["recipe", "continue", "--set", "learner.max_age=9", "--dry-run"]
    result = CliRunner().invoke(group, ["--home", str(home.state.parent), *words])
    assert result.exit_code == 0 and ("may have trained on" in result.output) == bool(friends)
