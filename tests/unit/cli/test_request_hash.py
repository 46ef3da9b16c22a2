"""A request finds the recipe that it wrote before, whatever the defaults are now, unless it or its contents have changed."""

import json
import shutil
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.cli.swarm.join import remember_run
from p2prl.models import load
from p2prl.operations.new_recipe import RecipeRequest
from p2prl.operations.request_hash import hash_options
from p2prl.recipe.presets import PLAIN_VALUES
from p2prl.runtime.paths import Home
from tests import families
from tests.unit.cli.test_founders_changes import files as files
from tests.unit.cli.test_founders_changes import run, write_functions
from tests.unit.cli.test_own_data import sums

pytestmark = pytest.mark.slow
FILE = Path("mine.toml")


def write(*words):
    FILE.unlink(missing_ok=True)
    output = run(
        "recipe", "new", "mine", "--data", "rows.jsonl", "--reward", "rewards.py:short", "--no-trust-code", *words
    )
    return recipes.load(FILE), output


@pytest.fixture
def found(monkeypatch):
    def found(*words):
        """Found a swarm, and then change a default."""
        recipe, _ = write(*words)
        remember_run(Home.locate("home"), *recipes.find(str(FILE)))
        monkeypatch.setitem(PLAIN_VALUES, "learner.max_age", (99, ""))
        return recipe

    return found


@pytest.mark.parametrize("words", [(), ("--set", "eval.every=3")])
def test_the_same_request_keeps_its_recipe_and_its_key(found, words):
    founded = found(*words)
    key = recipes.find_key(str(FILE))
    again, output = write(*words)
    assert (again.swarm_id, recipes.find_key(str(FILE))) == (founded.swarm_id, key)
    assert "learner.max_age: 256 → 99" in output and "attempt=2" in output
    assert write(*words, "--set", "attempt=2")[0].learner.max_age == 99


@pytest.mark.parametrize(
    "change",
    [
        lambda: Path("rows.jsonl").write_text(sums(10, 41)),
        lambda: write_functions("short", "another"),
        lambda: shutil.rmtree(Home.locate("home").requests),
        lambda: [path.write_bytes(b"\xff") for path in Home.locate("home").requests.iterdir()],
    ],
    ids=["data", "code", "no hash", "damaged hash"],
)
def test_other_contents_get_a_new_recipe(found, change):
    found()
    change()
    assert write()[0].learner.max_age == 99


def test_a_recipe_that_never_ran_binds_nobody(monkeypatch):
    write()
    monkeypatch.setitem(PLAIN_VALUES, "learner.max_age", (99, ""))
    assert write()[0].learner.max_age == 99


@pytest.mark.usefixtures("prepare_in_process")
def test_a_model_counts_by_its_contents(found):
    folder = families.write(families.FAMILIES["llama"], Path("model").absolute())
    founded = found("--model", "folder:model")
    folder.rename("moved")
    assert write("--model", "folder:moved")[0].swarm_id == founded.swarm_id
    Path("moved/chat_template.jinja").write_text(families.CHAT + "Now: ")
    assert write("--model", "folder:moved")[0].learner.max_age == 99


@pytest.mark.usefixtures("prepare_in_process")
def test_a_model_stays_the_same_when_another_transformers_writes_its_config(found, monkeypatch):
    def write_as_older(staged):
        edit_config(staged, without="mlp_bias", transformers_version="5.14.0", dropped=1)

    folder = families.write(families.FAMILIES["llama"], Path("model").absolute())
    with monkeypatch.context() as older:
        older.setattr(load, "cap_version", write_as_older)
        older.setattr(load, "version", lambda _: "5.14.0")
        founded = found("--model", "folder:model")
    assert write("--model", "folder:model")[0].swarm_id == founded.swarm_id
    edit_config(folder, sliding_window=16)
    assert write("--model", "folder:model")[0].model.files != founded.model.files
    edit_config(folder, without="sliding_window", rms_norm_eps=0.01)
    assert write("--model", "folder:model")[0].model.files != founded.model.files


@pytest.mark.usefixtures("prepare_in_process")
def test_a_key_that_the_user_removes_from_a_config_makes_another_model(found):
    folder = families.write(families.FAMILIES["llama"], Path("model").absolute())
    edit_config(folder, sliding_window=16)
    founded = found("--model", "folder:model")
    edit_config(folder, without="sliding_window")
    assert write("--model", "folder:model")[0].model.files != founded.model.files


def edit_config(folder, without="", **values):
    path = folder / "config.json"
    config = json.loads(path.read_text()) | values
    config.pop(without, None)
    path.write_text(json.dumps(config))


def test_a_trl_config_is_hashed_without_its_output_folder_and_with_keys_of_any_type(tmp_path):
    def hashed(**config):
        return hash_options(RecipeRequest(name="x", path=tmp_path / "x.toml", trl_config=config))

    memory = {"max_memory": {0: "20GiB", "cpu": "30GiB"}}
    assert hashed(model_init_kwargs=memory, output_dir="a") == hashed(model_init_kwargs=memory, output_dir="b")
    assert hashed(learning_rate=1e-5) != hashed(learning_rate=2e-5)
