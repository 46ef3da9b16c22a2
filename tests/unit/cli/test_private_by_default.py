"""What members and the public get of a new recipe holds no secret, and no path of the founder's machine."""

import shutil
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.models.load import original_files, source_folder
from p2prl.runtime.paths import Home
from tests import families
from tests.unit.cli.test_weights import p2prl

pytestmark = pytest.mark.usefixtures("prepare_in_process")


@pytest.fixture
def home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Home.locate(tmp_path / "home")


def written(home, *options):
    Path("sums.toml").unlink(missing_ok=True)
    result = p2prl(home, "recipe", "new", "sums", "--no-try", *options)
    assert result.exit_code == 0, result.output
    return Path("sums.toml").read_text()


def test_a_new_file_admits_nobody(home):
    assert "admission_key" not in written(home)
    assert recipes.load(Path("sums.toml")).invite_only and not recipes.find_key("sums.toml")


def test_the_path_of_a_model_reaches_no_member_and_does_not_decide_the_id(home, tmp_path):
    folder = tmp_path / "clients" / "secret-project" / "model"
    families.write(families.Family("", "", "llama", {"max_position_embeddings": 1024}), folder)
    text = written(home, "--model", f"folder:{folder}")
    assert "secret-project" not in text and str(tmp_path) not in text
    recipe = recipes.parse(text, "the recipe")
    assert source_folder(recipe.model.source, home.models) == folder

    assert "config.json" in original_files(recipe.model.source, home.models)

    moved = shutil.move(folder, tmp_path)
    assert not original_files(
        recipe.model.source, tmp_path / "a member's cache"
    )  # It can't tell whose `model` that is.
    assert recipes.parse(written(home, "--model", f"folder:{moved}"), "the recipe").swarm_id == recipe.swarm_id
