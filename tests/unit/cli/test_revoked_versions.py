"""In a stopped node's home, no command uses what the founder or the learners took back."""

import json

import msgspec
import pytest

from p2prl.cli.swarm.join import remember_run, set_up
from p2prl.core.lineage import Lineage
from p2prl.evaluation.best import keep_if_best
from p2prl.evaluation.loops.cross_check import CONCLUSIVE_AFTER, OPINIONS, Opinion
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.members.founding import open_rosters
from p2prl.operations.runs.evaluate import EvaluationRequest, choose_models
from p2prl.runtime import codec
from p2prl.runtime.database import open_database, swarm_key
from p2prl.runtime.identity import Identity
from p2prl.versions.chain.table import GOOD_STEP
from p2prl.versions.transfer.partial import content_path
from tests import factories
from tests.unit.cli import homes
from tests.unit.cli.test_weights import p2prl

THIEF = factories.identity(0).peer_id  # it has trained all five versions
CONTINUE = ("recipe", "continue", "--set", "learner.learning_rate=1e-4", "--json", "--yes")


def run(home, *words):
    result = p2prl(home, *words)
    assert not result.exit_code, result.output
    return result


@pytest.fixture
def founded(tmp_path, monkeypatch):
    home = homes.make_home(tmp_path / "home")
    Identity.create(home.identity)
    run(home, "swarm", "create", "addition", "--name", "sums")
    setup = set_up(home, "sums", ())
    remember_run(home, setup.recipe, setup.text)
    home = home.of(setup.recipe.swarm_id)
    home.create()
    monkeypatch.setattr(homes, "RECIPE", setup.recipe)

    def scored(step):
        return {"metrics": {"eval_step": float(step), "eval_reward": step / 10}}

    last = homes.add_versions(home, 5, (2, 5), deltas=True, over=scored)[-1].version
    keep_if_best(home.states, last, content_path(home.states, last.hash), 0.5)
    run(home, "swarm", "roster", "--add", THIEF)
    return home, setup.recipe


def revoke(home, recipe):
    run(home, "swarm", "revoke", THIEF, "--go-on-from", "2")


def stop(home, recipe):
    """Save what the node would after two other learners' conclusive opinions."""
    keys = factories.identity(1), factories.identity(2)
    opinions = [Opinion(key.peer_id, THIEF, CONCLUSIVE_AFTER, 0.0, read_versions(home).ids[2], 2, 0) for key in keys]
    signed = [codec.sign_record(opinion, key, recipe.swarm_id) for opinion, key in zip(opinions, keys, strict=True)]
    database = open_database(home.database, factories.NOW)
    database.run(
        "INSERT INTO marks VALUES (?, ?)", (swarm_key(OPINIONS, recipe.swarm_id), msgspec.msgpack.encode(signed))
    )
    database.close()


@pytest.mark.parametrize("take_back", [revoke, stop])
def test_commands_end_at_the_chosen_version(founded, tmp_path, take_back):
    home, recipe = founded
    take_back(home, recipe)
    versions = read_versions(home)
    assert (versions.last_good_step(), versions.best(), versions.kept_best()) == (2, (2, 0.2), None)
    assert choose_models(home, EvaluationRequest(recipe="sums", against=0)) == [2, 0]
    for words in (("export", str(tmp_path / "model"), "--version", "5"), ("chat", "5"), (*CONTINUE, "--version", "5")):
        assert "no version 5" in p2prl(home, *words).output
    result = run(home, *CONTINUE)
    facts = json.loads(result.stdout)
    successor = Lineage(recipe, home).links[bytes.fromhex(facts["swarm"])].recipe
    assert facts["step"] == 2 and not open_rosters(home, successor).may_learn(THIEF)
    assert ("have stopped" in result.stderr) == (take_back is stop)


def test_a_successor_says_that_it_leaves_out_doubted_versions_and_how_to_keep_them(founded):
    home, recipe = founded
    database = open_database(home.database, factories.NOW)
    database.run("INSERT INTO marks VALUES (?, 2)", (swarm_key(GOOD_STEP, recipe.swarm_id),))
    database.close()
    result = run(home, *CONTINUE)
    assert json.loads(result.stdout)["step"] == 2 and "--version 5" in " ".join(result.stderr.split())
    assert json.loads(run(home, *CONTINUE, "--version", "5").stdout)["step"] == 5


def test_the_founder_can_go_back_to_the_version_that_the_recipe_starts_from(founded):
    home, _ = founded
    run(home, "swarm", "revoke", THIEF, "--go-on-from", "0")
    versions = read_versions(home)
    assert (versions.head, versions.kept_best()) == (homes.BASE, None)


def test_a_change_that_was_signed_on_a_revoked_version_is_not_repeated(founded):
    home, parent = founded
    run(home, *CONTINUE)
    Lineage(parent, home).choose(parent.swarm_id, by_owner=False)
    revoke(home, parent)
    said = p2prl(home, *CONTINUE).output
    assert "taken back" in said and "recipe continue --version 2" in said


def test_the_founder_can_revoke_a_learner_that_was_stopped(founded):
    stop(*founded)
    revoke(*founded)
    assert not open_rosters(*founded).names(THIEF)


@pytest.mark.parametrize("is_in_parent", [True, False])
def test_a_revocation_holds_in_every_recipe_of_the_run(founded, is_in_parent):
    home, parent = founded
    swarm = bytes.fromhex(json.loads(run(home, *CONTINUE).stdout)["swarm"])
    lineage = Lineage(parent, home)
    if is_in_parent:  # as after a successor that did not start
        lineage.choose(parent.swarm_id, by_owner=False)
    said = p2prl(home, "swarm", "revoke", THIEF, "--go-on-from", "2").output
    assert "recipe continue --version 2" in said
    if not is_in_parent:
        run(home, "swarm", "revoke", THIEF)
    lineage.choose(swarm, by_owner=False)
    assert not any(open_rosters(home, recipe).may_learn(THIEF) for recipe in (parent, lineage.links[swarm].recipe))
