"""A recipe's file keeps its admission key, and nothing that is loaded from the file has it."""

import tomllib
from pathlib import Path

import pytest
from click.testing import CliRunner

from p2prl import make_recipe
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


def write(*options, home="home"):
    FILE.unlink(missing_ok=True)
    p2prl("recipe", "new", "sums", *options, home=home)
    return recipes.load(FILE).swarm_id, recipes.find_key(str(FILE))


def found():
    set_up(Home.locate("home"), str(FILE), ())


def test_the_key_is_no_part_of_the_id_and_only_its_home_can_write_it_again():
    swarm, key = write()
    assert len(key) == 16 and write() == (swarm, key)
    assert recipes.Recipe.model_validate(tomllib.loads(FILE.read_text())).swarm_id == swarm
    elsewhere = write(home="other")
    assert elsewhere[0] == swarm and elsewhere[1] not in (key, b"")
    assert write("--set", "learner.max_age=9")[1] not in (key, b"")
    assert write("--set", "invite_only=true") == (swarm, b"")
    found()
    assert write() == (swarm, b"")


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


@pytest.mark.slow
def test_a_script_keeps_the_key_of_its_file_in_another_home():
    paths = (make_recipe("sums", model="builtin:addition", train="addition", home=home) for home in ("home", "other"))
    first, second = (recipes.find_key(str(path)) for path in paths)
    assert first == second != b""


@pytest.mark.parametrize("revision", range(1, recipes.REVISION))
@pytest.mark.parametrize("proposals", [[], [Proposal("sampling.group_size", 4, "")]])
def test_a_shell_script_that_repeats_recipe_new_keeps_its_swarm(revision, proposals):
    written = write("--set", f"revision={revision}")
    write_into(FILE, proposals)
    found()
    assert write() == written
    write("--set", "sampling.group_size=6")
    assert recipes.load(FILE).revision == recipes.REVISION
