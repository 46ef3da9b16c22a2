"""`p2prl recipe continue` and `recipe follow` on homes as nodes leave them, and `run` with an edited recipe."""

import json
import shutil
from pathlib import Path

import msgspec
import pytest

from p2prl import recipe as recipes
from p2prl.cli.node import run
from p2prl.cli.swarm.join import remember_run, set_up
from p2prl.config import NodeConfig
from p2prl.core.lineage import Lineage, read_successor
from p2prl.core.members import Members
from p2prl.errors import ConfigError, StoreError, SwarmUnreachable
from p2prl.evaluation.best import keep_if_best
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Evaluation, Score
from p2prl.founder_code import consent
from p2prl.founder_code.source import source_hash, stored_name
from p2prl.models.builtin import WEIGHTS
from p2prl.models.export.card import ExportInfo, Training, card
from p2prl.models.state import state_hash
from p2prl.node.achievement import Start, describe
from p2prl.node.node import open_node
from p2prl.node.startup.inheritance import inherit
from p2prl.node.storage.leftovers import of_other_recipes
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.runs import export
from p2prl.operations.runs.evaluate import EvaluationRequest, choose_models
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from p2prl.trainer import protocol
from p2prl.versions.transfer.partial import content_path
from tests.stores import LAUNCHER
from tests.successors import sign, successor_of
from tests.unit.cli.homes import RECIPE, TEXT, add_versions, make_home, write_history
from tests.unit.cli.test_weights import p2prl

SLOWER = ("--set", "learner.learning_rate=1e-4")
SCORES = {2: 0.6, 3: 0.4, 5: 0.5}


def scored(step):
    told = {"eval_step": float(step), "eval_reward": SCORES[step], "eval_base": 0.7} if step in SCORES else {}
    return {"metrics": told}


@pytest.fixture
def home(tmp_path: Path) -> Home:
    made = make_home(tmp_path / "home")
    Identity.create(made.identity)
    return made


@pytest.fixture
def chain(home: Home):
    """Five versions, of which only the last has its state here; the others follow from deltas."""
    return add_versions(home, 5, (5,), deltas=True, over=scored)


def continued(home: Home, *args: str) -> dict:
    result = p2prl(home, "recipe", "continue", *args, "--json", "--yes")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


def refusal(home: Home, *args: str) -> str:
    result = p2prl(home, "recipe", "continue", *args, "--yes")
    assert result.exit_code in (1, 2), result.output
    assert not Lineage(RECIPE, home).links and not list(home.start.parent.parent.rglob("*.safetensors"))
    return result.output


def start_node(home: Home) -> recipes.Recipe:
    """Do what a node's start does to the home."""
    setup = set_up(home, "", ())
    inherit(setup.recipe, home)
    remember_run(home, setup.recipe, setup.text)
    return setup.recipe


@pytest.mark.parametrize("args, step", [((), 5), (("--version", "3"), 3), (("--best",), 2)])
def test_a_successor_starts_from_the_very_weights(home, chain, args, step):
    facts = continued(home, *SLOWER, *args)
    recipe = start_node(home)
    assert (recipe.swarm_id.hex(), recipe.start.step, recipe.needs) == (facts["swarm"], step, recipes.NEEDS)
    assert state_hash(home.of(recipe.swarm_id).start) == chain[step - 1].version.hash == recipe.start.hash
    assert recipe.root_id == RECIPE.swarm_id and recipe.learner.learning_rate == 1e-4
    assert max(read_versions(home).curves()) == step


def test_going_back_reaches_earlier_swarms_and_versions_that_were_given_up(home, chain):
    for step in (3, 1, 5, 0):
        continued(home, "--version", str(step))
        start = start_node(home).start
        assert start.hash == (chain[step - 1].version.hash if step else RECIPE.start.hash)
        assert [each.version.step for each in read_versions(home).whole_run_history()] == list(range(1, step + 1))
    assert len(read_versions(home).lineage()) == 5


def test_an_edited_file_gets_its_parent_and_can_be_edited_again(home, chain, tmp_path):
    mine = tmp_path / "mine.toml"
    mine.write_text(TEXT.replace("2e-4", "1e-4"))
    assert "would continue" in p2prl(home, "recipe", "continue", str(mine), "--dry-run").output
    assert not Lineage(RECIPE, home).links
    first = continued(home, str(mine))
    assert recipes.load(mine).swarm_id.hex() == first["swarm"] and mine.read_text().startswith("# Two-digit")
    assert set_up(home, str(home.last_recipe), ()).recipe == recipes.load(mine), "the old file leads to the successor"
    mine.write_text(mine.read_text().replace("group_size = 8", "group_size = 4"))
    with pytest.raises(ConfigError, match=r"again from version 5.*recipe continue"):
        set_up(home, str(mine), ())
    second = continued(home, str(mine))
    assert (second["parent"], second["changes"]) == (first["swarm"], ["sampling.group_size: 8 → 4"])


@pytest.mark.slow
@pytest.mark.parametrize(
    "args, cause",
    [
        (("--set", f"model.hash='{'a' * 64}'"), "another model"),
        (("--set", f"model.files='{'a' * 64}'"), "tokenizer"),
        (("--set", "learner.training=lora"), "training ="),
        (("--set", "learner.last_version=5"), "training ends"),
        (("--set", "learner.versions=5"), "learning rate is 0"),
        (("--set", "learner.learning_rat=1e-4"), "learning_rate"),
        (("--set", "environment.name=additon"), "addition"),
        (("--version", "9"), "no version 9"),
        (("--version", "2", "--best"), "leave out"),
        (("--from", "nothing"), "not the id"),
    ],
)
def test_what_cannot_continue_is_refused_with_its_cause(home, chain, args, cause):
    assert cause in refusal(home, *args)


def test_a_swarm_without_an_owner_gets_one_and_then_nothing_is_left_to_change(home, chain):
    assert continued(home)["changes"] == ["invite_only: false → true"]
    members = Members(home, start_node(home).root_id)
    assert members.owner == Identity.load(home.identity).peer_id and chain[0].learner in members.confirmed
    assert "nothing would change" in p2prl(home, "recipe", "continue").output


def test_weights_that_are_gone_or_damaged_are_refused(home, chain):
    shutil.rmtree(home.blobs)
    assert "not on this disk" in refusal(home, "--version", "3")
    with content_path(home.states, chain[-1].version.hash).open("r+b") as file:
        file.seek(-1, 2)
        file.write(b"\x55")
    assert "damaged" in refusal(home, *SLOWER)


@pytest.mark.parametrize("change, carried", [(SLOWER, 4), (("--set", "learner.optimiser=schedule_free"), None)])
def test_the_optimiser_carries_over_where_it_still_fits(home, chain, change, carried):
    data, manifest = protocol.checkpoint_paths(home.checkpoints, chain[3].version)
    data.write_bytes(b"moments")
    manifest.write_bytes(msgspec.json.encode(protocol.CheckpointInfo(1, chain[3].version, data.name, "h", 0.0)))
    assert continued(home, *change)["optimiser_step"] == carried
    copies = [path.read_bytes() for path in home.of(start_node(home).swarm_id).checkpoints.glob("*.safetensors")]
    assert copies == [b"moments"] * bool(carried) and data.exists()


def test_a_crash_before_the_choice_leaves_the_old_swarm_and_the_command_can_be_repeated(home, chain, monkeypatch):
    def crash(*args, **options):
        raise KeyboardInterrupt

    with monkeypatch.context() as patch:
        patch.setattr(Lineage, "choose", crash)
        assert p2prl(home, "recipe", "continue", *SLOWER, "--yes").exit_code == 130
    assert set_up(home, "", ()).recipe == RECIPE
    swarm = continued(home, *SLOWER)["swarm"]
    assert start_node(home).swarm_id.hex() == swarm and len(Lineage(RECIPE, home).links) == 1


def test_a_member_rebuilds_the_start_from_what_it_has_also_after_a_crash(home, chain, tmp_path):
    shutil.copytree(home.state.parent, tmp_path / "member")
    member = Home.locate(tmp_path / "member")
    swarm = continued(home, *SLOWER, "--version", "4")["swarm"]
    assert "no such successors" in p2prl(member, "recipe", "follow").output
    Lineage(RECIPE, member).add(Lineage(RECIPE, home).links[bytes.fromhex(swarm)])
    assert set_up(member, "", ()).recipe == RECIPE, "among friends, only the owner moves a node"
    assert "0.0002 → 0.0001" in p2prl(member, "recipe", "follow").output
    start = member.of(bytes.fromhex(swarm)).start
    start.parent.mkdir(parents=True)
    start.write_bytes(b"half a file")
    start_node(member)
    assert state_hash(start) == chain[3].version.hash
    assert p2prl(member, "recipe", "follow", RECIPE.swarm_id.hex()[:8]).exit_code == 0
    assert set_up(member, "", ()).recipe == RECIPE


async def test_a_start_that_nobody_has_is_named_and_leaves_the_home_free(home, chain):
    swarm = bytes.fromhex(continued(home, *SLOWER)["swarm"])
    shutil.rmtree(home.weights)
    recipe = Lineage(RECIPE, home).links[swarm].recipe
    for _ in range(2):
        with pytest.raises(SwarmUnreachable, match=r"version 5, whose weights neither.*--version N"):
            await open_node(home, NodeConfig(), recipe, LAUNCHER)


def test_a_change_that_the_objective_ignores_is_announced(home):
    said = p2prl(home, "recipe", "continue", "--set", "objective.name=gepo_token", "--set", "objective.clip=0.1").output
    assert "objective.clip has no effect" in said and "objective.baseline has" not in said


def test_only_the_founder_continues_a_public_swarm_and_only_once(home, tmp_path):
    key = tmp_path / "founder.key"
    learner = Identity.load(home.identity).peer_id
    p2prl(home, "swarm", "create", "addition", "--name", "sums", "--key", str(key), "--learner", learner)
    parent = set_up(home, "sums", ()).recipe
    assert "founder's key is not at" in p2prl(home, "recipe", "continue", *SLOWER).output
    assert "not the key of this swarm's founder" in refusal(home, *SLOWER, "--key", str(home.identity))
    swarm = continued(home, *SLOWER, "--key", str(key))["swarm"]
    roster = json.loads(p2prl(home, "swarm", "roster", "--json").stdout)
    assert [each["peer_id"] for each in roster["learners"]] == [learner] and home.of(
        bytes.fromhex(swarm)
    ).roster.exists()
    Lineage(parent, home).choose(parent.swarm_id, by_owner=True)
    again = p2prl(home, "recipe", "continue", "--set", "sampling.group_size=4", "--key", str(key))
    assert "has a successor already" in again.output and again.exit_code == 2


def test_run_says_that_an_edited_recipe_starts_anew_and_the_weights_stay_at_hand(home, chain, tmp_path, capsys):
    mine = tmp_path / "mine.toml"
    mine.write_text("invite_only = true\n" + TEXT.replace("2e-4", "1e-4"))
    old = RECIPE.swarm_id.hex()[:8]
    set_up(home, str(mine), ())
    said = capsys.readouterr().err
    assert "from the base model" in said and f"recipe continue {mine} --from {old}" in said
    listed = p2prl(home, "weights").output
    assert f"trained weights of addition (swarm {old}) up to version 5" in listed and "delete" not in listed
    assert continued(home, str(mine), "--from", old)["step"] == 5
    assert set_up(home, str(mine), ()).recipe.start.hash == chain[-1].version.hash
    assert "base model" not in capsys.readouterr().err


def test_the_best_version_is_compared_with_the_base_model_and_the_card_lists_changes(
    home, chain, tmp_path, monkeypatch
):
    requests = []
    monkeypatch.setattr(
        export, "run_child", lambda request: requests.append(request) or export.ExportReply(kind="whole")
    )
    monkeypatch.setattr(export, "prepare_base_weights", lambda versions: WEIGHTS)
    assert "better than the base model, which has 0.700" in p2prl(home, "export", str(tmp_path / "a"), "--best").output
    continued(home, *SLOWER)
    start_node(home)
    assert p2prl(home, "export", str(tmp_path / "b"), "--version", "5").exit_code == 0
    training = msgspec.convert(json.loads(requests[-1])["training"], Training)
    page = card(training, ExportInfo("whole", "", "", True, "p2prl"))
    assert (training.step, training.num_groups) == (5, 5) and "learner.learning_rate: 0.0002 → 0.0001" in page


@pytest.mark.parametrize(
    "change, figures", [(SLOWER, (0, 0.5, 0.7)), (("--set", "environment.params.digits=1"), (5, None, None))]
)
def test_the_card_compares_rewards_only_within_one_task(home, chain, tmp_path, change, figures):
    continued(home, *change)
    start_node(home)
    versions = read_versions(home)
    training = json.loads(export.build_export_request(versions, versions.head, "", tmp_path, False))["training"]
    assert (training["since"], training["eval_reward"], training["eval_base"]) == figures


def test_a_comparison_with_the_base_model_takes_the_newest_version_of_the_run(home, tmp_path):
    request = EvaluationRequest(recipe="addition", against=0)
    with pytest.raises(ConfigError, match="no trained version"):
        choose_models(home, request)
    add_versions(home, 5, (3, 5))
    assert choose_models(home, request) == [5, 0]
    for other in (1, Path("exported")):
        assert choose_models(home, EvaluationRequest(recipe="addition", against=other)) == [5, other]
    continued(home, "--version", "3")
    assert choose_models(home, request) == [3, 0]
    assert choose_models(home, EvaluationRequest(recipe="addition")) == [0]


CODE = b"def f(completions):\n    return [0.0] * len(completions)\n"
WITH_CODE = successor_of(RECIPE, reward={"file": "new.py", "hash": source_hash(CODE), "functions": ["f"]})


def moved_on(home, parent, recipe):
    lineage = Lineage(parent, home)
    lineage.add(read_successor(sign(parent, recipe, Identity.load(home.identity)), parent))
    lineage.choose(recipe.swarm_id, by_owner=False)


def test_a_reward_file_that_came_from_a_peer_is_carried_over(home):
    last = successor_of(WITH_CODE, learner={"learning_rate": 1e-5})
    moved_on(home, RECIPE, WITH_CODE)
    moved_on(home, WITH_CODE, last)
    before = home.of(WITH_CODE.swarm_id)
    before.create()
    before.data.mkdir(parents=True)
    (before.data / stored_name(source_hash(CODE))).write_bytes(CODE)
    inherit(last, home)
    assert consent.stored_file(last, home).read_bytes() == CODE


@pytest.mark.parametrize("is_named", [False, True])
def test_trust_code_in_a_script_does_not_cover_a_successors_code(home, is_named):
    name = str(home.last_recipe) * is_named
    consent.store(home, CODE)
    moved_on(home, RECIPE, WITH_CODE)
    setup = set_up(home, name, ())
    run._settle_reward_code(home, setup, name, True)
    assert setup.recipe.swarm_id == WITH_CODE.swarm_id and not consent.may_score(WITH_CODE, home)


def test_a_change_can_be_repeated_if_the_disk_filled_just_after_it_was_signed(home, monkeypatch):
    def is_full(*args, **options):
        raise StoreError("No space left on device")

    assert p2prl(home, "swarm", "create", "addition", "--name", "sums").exit_code == 0
    setup = set_up(home, "sums", ())
    remember_run(home, setup.recipe, setup.text)
    with monkeypatch.context() as patch:
        patch.setattr(Lineage, "choose", is_full)
        assert p2prl(home, "recipe", "continue", *SLOWER).exit_code == 1
    assert "already" in p2prl(home, "recipe", "continue", "--set", "learner.learning_rate=3e-4").output
    made = continued(home, *SLOWER)
    assert [swarm.hex() for swarm in Lineage(setup.recipe, home).links] == [made["swarm"]]
    assert start_node(home).swarm_id.hex() == made["swarm"]


def test_the_best_version_outlasts_longer_runs_and_a_clean_up_but_not_another_measure(home, chain, tmp_path):
    keep_if_best(home.states, chain[1].version, None, 0.6)
    write_history(home, History({0: Score(0.1, 0.02), 2: Score(0.6, 0.02), 5: Score(0.2, 0.02)}))
    assert read_versions(home).curves()[5]["eval_reward"] == 0.2
    for last in (8, 9):
        continued(home, "--set", f"learner.last_version={last}")
        for leftover in of_other_recipes(home, start_node(home)):
            leftover.delete()
    versions = read_versions(home)
    assert versions.best() == (2, 0.6) and not versions.best_warnings()
    assert state_hash(versions.weights_file(versions.version(2), tmp_path, lambda: WEIGHTS)) == chain[1].version.hash
    assert "worse than version 2" in versions.worse_than_best(5) and not versions.worse_than_best(2)

    continued(home, "--set", "sampling.temperature=0.5")
    write_history(home.of(start_node(home).swarm_id), History({5: Score(0.3, 0.02)}))
    versions = read_versions(home)
    assert versions.best() == (5, 0.3) and "--against 2" in versions.best_warnings()[-1]


def test_a_card_and_a_verdict_show_that_only_the_format_has_improved(home, chain, tmp_path):
    scores = {step: Score(0.2 + tidy, 0.02, functions={"right": 0.2, "tidy": tidy}) for step, tidy in ((0, 0), (5, 1))}
    write_history(home, History(scores))
    versions = read_versions(home)
    training = json.loads(export.build_export_request(versions, versions.head, "", tmp_path, False))["training"]
    text = card(msgspec.convert(training, Training), ExportInfo("whole", "", "", True, "p2prl"))
    assert "`right` | 0.2000, from 0.2000 |" in text and "`tidy` | 1.0000, from 0.0000 |" in text
    start = Start(measure="", evaluation=Evaluation(0, scores[0]), is_from_joining=True)
    assert "not clearly changed" in describe(start, Evaluation(5, scores[5]), is_out_of_100=False, best_by="right")
