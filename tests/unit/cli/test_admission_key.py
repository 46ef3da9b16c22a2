"""A new recipe's file has no secret. One with an admission key keeps it, and nothing that is loaded from it has the key."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2prl import recipe as recipes
from p2prl.cli.main import group
from p2prl.cli.swarm.join import set_up
from p2prl.errors import ConfigError
from p2prl.operations.checks.trial import Proposal, write_into
from p2prl.runtime.paths import Home

FILE = Path("sums.toml")


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch, prepare_in_process):
    monkeypatch.chdir(tmp_path)


def p2prl(*words, home="home"):
    result = CliRunner().invoke(group, ["--home", home, *words])
    assert result.exit_code == 0, result.output


def write():
    p2prl("recipe", "new", "sums", "--set", f"admission_key='{'5a' * 16}'")
    return recipes.load(FILE).swarm_id, recipes.find_key(str(FILE))


def found():
    set_up(Home.locate("home"), str(FILE), ())


def test_a_new_file_has_no_key_and_a_given_one_is_no_part_of_the_id():
    p2prl("recipe", "new", "sums", "--out", "plain.toml")
    assert "admission_key" not in Path("plain.toml").read_text()
    swarm, key = write()
    assert len(key) == 16 and swarm == recipes.load(Path("plain.toml")).swarm_id
    assert recipes.Recipe.model_validate(tomllib.loads(FILE.read_text())).swarm_id == swarm


@pytest.mark.parametrize(("start", "admits"), [("\t'admission_key'=", True), ("# admission_key = ", False)])
def test_the_key_is_stripped_however_the_file_was_saved(start, admits):
    _, key = write()
    clean = recipes.find(str(FILE))
    FILE.write_text(FILE.read_text().replace("admission_key = ", start), "utf-8-sig", newline="\r\n")
    assert recipes.find(str(FILE)) == recipes.find("sums", (Path(),)) == clean
    assert key.hex() not in clean[1]
    assert recipes.find_key("sums", (Path(),)) == (key if admits else b"")


def test_a_damaged_key_is_refused_without_being_shown():
    _, key = write()
    FILE.write_text(FILE.read_text().replace(key.hex(), key.hex()[:-1]))
    with pytest.raises(ConfigError, match="copy the founder's file") as caught:
        recipes.load(FILE)
    assert key.hex()[:8] not in str(caught.value)


def test_commands_that_rewrite_the_file_keep_its_key_and_copy_it_nowhere():
    _, key = write()
    write_into(FILE, [Proposal("sampling.group_size", 4, "")])
    found()
    p2prl("recipe", "continue", str(FILE), "--set", "learner.max_age=9")
    assert recipes.load(FILE).is_successor and recipes.find_key(str(FILE)) == key
    p2prl("recipe", "new", "copy", "--from", str(FILE))
    assert [path for path in Path().rglob("*") if path.is_file() and key.hex().encode() in path.read_bytes()] == [FILE]
