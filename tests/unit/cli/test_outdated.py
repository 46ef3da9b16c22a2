"""No run begins without today's rules, and nothing begins at version 0 in place of an outdated run."""

import re
import shlex
from pathlib import Path

import pytest

import p2prl as api
from p2prl import recipe as recipes
from p2prl.cli.swarm.join import set_up
from p2prl.core.runs import find_run, remember_run
from p2prl.errors import ConfigError
from p2prl.recipe.presets import PLAIN_VALUES
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from tests.unit.cli.homes import add_versions
from tests.unit.cli.test_weights import p2prl

pytestmark = pytest.mark.usefixtures("prepare_in_process")
MODEL = recipes.find("addition")[0].model
BY_HAND = f"""name = "mine"

[model]
source = "{MODEL.source}"
hash = "{MODEL.hash}"

[environment]
name = "addition"

[environment.params]
digits = 2

[learner]
groups_per_step = 6  # My machine is slow.
"""


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Home.locate(tmp_path / "home")


def trained(home, text):
    recipe = recipes.parse(text, "the old recipe")
    own = home.of(recipe.swarm_id)
    own.create()
    Identity.create(home.identity)
    remember_run(home, recipe, text)
    add_versions(own, 3, (3,), recipe=recipe)
    return recipe


def follow_advice(home, error, command):
    words = shlex.split(re.search(f"{command}.*", str(error))[0])
    result = p2prl(home, *words)
    assert result.exit_code == 0, result.output


@pytest.mark.parametrize("header", ["", "revision = 4\ninvite_only = true\n", "revision = 5\n"])
def test_a_file_without_todays_rules_or_an_owner_is_refused_with_the_command_that_converts_it(home, header):
    Path("my recipe.toml").write_text(header + BY_HAND)
    with pytest.raises(ConfigError, match="no new run can begin") as refusal:
        set_up(home, "my recipe.toml", ())
    assert not home.state.exists()
    follow_advice(home, refusal.value, "recipe new")
    converted = set_up(home, "mine-new.toml", ())
    learner = converted.recipe.learner
    assert not converted.recipe.is_outdated and converted.recipe.invite_only
    assert learner.groups_per_step == 6 and "My machine is slow" in converted.text
    assert (learner.max_age == PLAIN_VALUES["learner.max_age"][0] and learner.steady) == (header == "")


@pytest.mark.parametrize(
    "options",
    ["--set revision=4", "--set tools.revision=1", "--set invite_only=false", "--set objective.name=gepo_regress"],
)
def test_no_option_brings_old_rules_back(home, options):
    result = p2prl(home, "recipe", "new", "mine", *options.split())
    assert result.exit_code == 2 and not Path("mine.toml").exists()


def test_a_shipped_name_means_the_run_that_an_earlier_release_began_with_it(home):
    old = trained(home, (Path(__file__).parents[2] / "vectors/recipes/addition.toml").read_text())
    assert set_up(home, "addition", ()).recipe.swarm_id == old.swarm_id
    refused = p2prl(home, "recipe", "check", str(home.last_recipe))
    assert refused.exit_code == 2
    follow_advice(home, refused.output, "recipe continue")
    successor = set_up(home, "addition", ()).recipe
    assert (successor.root_id, successor.start.step, successor.is_outdated) == (old.swarm_id, 3, False)
    assert successor.invite_only and successor.learner.learning_rate == old.learner.learning_rate


def test_a_script_finds_its_outdated_run_before_and_after_it_is_continued(home):
    old = trained(home, BY_HAND)
    new = ("recipe", "new", "mine", "--set", "learner.groups_per_step=6")
    follow_advice(home, p2prl(home, *new).stderr, "recipe continue")
    Path("mine.toml").unlink()
    assert "recipe continue" not in p2prl(home, *new).stderr
    assert set_up(home, "mine.toml", ()).recipe.start.step == 3
    p2prl(home, *new, "--set", "attempt=2", "--out", "again.toml")
    assert set_up(home, "again.toml", ()).recipe.root_id != old.swarm_id


def test_a_script_that_misses_its_outdated_run_is_told_and_starts_nothing(home):
    old = trained(home, BY_HAND)
    said = p2prl(home, "recipe", "new", "mine", "--set", "learner.groups_per_step=8").stderr
    assert "would begin at version 0" in said and "groups_per_step: 6 → 8" in said
    with pytest.raises(ConfigError, match="attempt=2") as refusal:
        api.start("mine.toml", home="home")
    assert find_run(home).recipe.swarm_id == old.swarm_id
    follow_advice(home, refusal.value, "recipe continue")
    assert set_up(home, "mine.toml", ()).recipe.start.step == 3


def test_a_run_that_began_by_accident_does_not_hide_the_successor_that_replaces_it(home):
    old = trained(home, BY_HAND)
    p2prl(home, "recipe", "new", "mine", "--set", "learner.groups_per_step=8")
    assert not set_up(home, "mine.toml", (), is_confirmed=True).recipe.is_successor
    assert p2prl(home, "recipe", "continue", "mine.toml", "--from", old.swarm_id.hex()[:8]).exit_code == 0
    Path("mine.toml").unlink()
    p2prl(home, "recipe", "new", "mine", "--set", "learner.groups_per_step=8")
    assert set_up(home, "mine.toml", ()).recipe.start.step == 3


def test_a_file_whose_data_has_no_hash_is_converted_with_that_data(home):
    Path("rows.jsonl").write_text("".join(f'{{"question": "{each}+11=", "answer": "1"}}\n' for each in range(10, 60)))
    Path("mine.toml").write_text(
        BY_HAND.replace('"addition"\n\n', '"dataset:rows.jsonl"\n\n').replace("digits = 2", "")
    )
    new = ("recipe", "new", "converted", "--from", "mine.toml", "--no-try")
    assert "--from RECIPE --data FILE" in " ".join(p2prl(home, *new).output.split())
    assert p2prl(home, *new, "--data", "rows.jsonl").exit_code == 0
    assert recipes.load(Path("converted.toml")).learner.groups_per_step == 6


@pytest.mark.slow
@pytest.mark.parametrize("command", ["env show", "generate --count 1", "recipe try --prompts 4"])
def test_an_outdated_recipe_can_be_looked_at_under_todays_rules(home, command):
    Path("mine.toml").write_text(BY_HAND)
    result = p2prl(home, *command.split(), "mine.toml")
    assert result.exit_code == 0 and "follow today's rules" in " ".join(result.output.split()), result.output
