"""`p2prl export` in this process; one test has a real child process, the others do its work here, which is faster."""

import json
import sqlite3
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
import torch
from click.testing import CliRunner, Result
from huggingface_hub import constants

from p2prl.cli.main import group
from p2prl.errors import ConfigError, P2prlError, StoreError
from p2prl.evaluation.best import keep_if_best
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.models.builtin import WEIGHTS
from p2prl.models.export import export as exporting
from p2prl.models.state import state_hash
from p2prl.models.tensors import read_state
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.reporter import Reporter
from p2prl.operations.runs import export
from p2prl.operations.runs.export import push, run_child
from p2prl.runtime import codec
from p2prl.runtime.database import open_database, swarm_key
from p2prl.runtime.paths import Home
from p2prl.versions.chain.table import GOOD_STEP, MISSED_STEP
from p2prl.versions.deltas import delta
from p2prl.versions.transfer.partial import content_path
from tests import factories
from tests.hub_server import serving
from tests.unit.cli.homes import BASE, RECIPE, add_versions, make_home, other_swarm, write_history, write_version


@pytest.fixture
def home(tmp_path: Path) -> Home:
    return make_home(tmp_path / "home")


@pytest.fixture
def child_is_here(monkeypatch: pytest.MonkeyPatch) -> None:
    """Saves eight seconds of a core for each export."""

    def export_here(request: bytes) -> export.ExportReply:
        written = exporting.export(msgspec.json.decode(request, type=exporting.Request), lambda text: None)
        return msgspec.json.decode(msgspec.json.encode(written), type=export.ExportReply)

    monkeypatch.setattr(export, "run_child", export_here)


def p2prl(home: Home, *args: str) -> Result:
    runner = CliRunner(env={"P2PRL_HOME": "", "NO_COLOR": "1"})
    return runner.invoke(group, ["--home", str(home.state.parent), *args])


def weights_hash(folder: Path) -> bytes:
    return state_hash(folder / "model.safetensors")


@pytest.mark.slow
def test_the_newest_version_is_exported_without_a_daemon(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 5, (3, 5))
    result = p2prl(home, "export", str(tmp_path / "out"), "--json")
    assert result.exit_code == 0, result.output
    answer = json.loads(result.stdout.splitlines()[-1])
    assert (answer["schema"], answer["step"], answer["kind"]) == (1, 5, "whole")
    assert weights_hash(tmp_path / "out") == chain[-1].version.hash
    card = (tmp_path / "out" / "README.md").read_text()
    for words in (str(chain[-1].version), chain[0].learner, "gepo_vcpo: clip = 0.2", 'source = "builtin:addition"'):
        assert words in card


@pytest.mark.usefixtures("child_is_here")
def test_the_best_version_here_by_held_out_reward(home: Home, tmp_path: Path) -> None:
    assert p2prl(home, "export", str(tmp_path / "out"), "--best").exit_code == 1, "nothing was measured yet"
    rewards = {1: 0.5, 2: 0.9, 3: 0.8, 4: 0.7}  # the weights of version 2 are gone
    measured = lambda step: {"metrics": {"eval_step": step - 1.0, "eval_reward": rewards.get(step - 1, 0.1)}}  # noqa: E731
    chain = add_versions(home, 5, (3, 4, 5), over=measured)
    result = p2prl(home, "export", str(tmp_path / "out"), "--best")
    assert result.exit_code == 0 and "version 3 is the best one here: held-out reward 0.800" in result.stderr
    assert weights_hash(tmp_path / "out") == chain[2].version.hash
    assert p2prl(home, "export", str(tmp_path / "more"), "--best", "--version", "4").exit_code == 2


@pytest.mark.usefixtures("child_is_here")
def test_the_best_version_is_kept_when_its_other_files_are_gone(home: Home, tmp_path: Path) -> None:
    chain, states = add_versions(home, 5, (1, 3, 5)), read_versions(home).home.states
    for step, reward in ((1, 0.5), (3, 0.9), (5, 0.8)):
        version = chain[step - 1].version
        keep_if_best(states, version, content_path(states, version.hash), reward)
    for file in [*states.glob("??/*"), *read_versions(home).home.blobs.glob("??/*")]:
        file.unlink()
    assert len(list(states.glob("best-*"))) == 1
    result = p2prl(home, "export", str(tmp_path / "out"), "--best")
    assert result.exit_code == 0 and "version 3 is the best one here: held-out reward 0.900" in result.stderr
    assert weights_hash(tmp_path / "out") == chain[2].version.hash


@pytest.mark.usefixtures("child_is_here")
def test_versions_that_learners_doubt_are_not_the_default(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 5, (2, 5))
    database = open_database(home.database, factories.NOW)
    database.run("INSERT INTO marks VALUES (?, 3)", (swarm_key(GOOD_STEP, RECIPE.swarm_id),))
    database.close()
    result = p2prl(home, "export", str(tmp_path / "out"))
    assert result.exit_code == 0 and "a regression after version 2" in result.stderr, result.output
    assert weights_hash(tmp_path / "out") == chain[1].version.hash


@pytest.mark.usefixtures("child_is_here")
def test_the_mean_of_the_last_versions_here(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 6, (2, 4, 6), deltas=True)
    content_path(home.blobs, chain[4].contents[0].content_hash).unlink()  # version 5 can't be made
    result = p2prl(home, "export", str(tmp_path / "out"), "--average", "3", "--json")
    assert result.exit_code == 0, result.output
    answer = json.loads(result.stdout.splitlines()[-1])
    assert (answer["step"], answer["averaged"]) == (6, 3)
    weights = []
    for step in (3, 4, 6):
        write_version(tmp_path / str(step), step)
        weights.append(read_state(tmp_path / str(step)))
    for name, found in read_state(tmp_path / "out" / "model.safetensors").items():
        wanted = sum(each[name].double() for each in weights) / 3
        assert torch.equal(found, wanted.bfloat16()), name
    assert "mean weights of 3 versions" in (tmp_path / "out" / "README.md").read_text()
    many = p2prl(home, "export", str(tmp_path / "all"), "--average", "99")
    assert f"mean weights of 5 versions up to {chain[-1].version}" in many.output


@pytest.mark.usefixtures("child_is_here")
def test_an_older_version_is_read_beside_a_daemon(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 5, (3, 5))
    database = open_database(home.database, factories.NOW)
    try:
        before, versions = home.database.read_bytes(), read_versions(home)
        made = versions.weights_file(versions.version(3), tmp_path, lambda: WEIGHTS)
        assert home.database.read_bytes() == before
    finally:
        database.close()
    assert state_hash(made) == chain[2].version.hash


@pytest.mark.usefixtures("child_is_here")
def test_a_version_whose_state_is_gone_is_made_from_deltas(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 6, (4,), deltas=True)
    versions = read_versions(home)
    assert versions.steps_here() == [0, 1, 2, 3, 4, 5, 6]
    for step in (2, 6):  # from version 0, and from a state that is here
        made = versions.weights_file(chain[step - 1].version, tmp_path, lambda: WEIGHTS)
        assert state_hash(made) == chain[step - 1].version.hash
    here = content_path(home.states, chain[3].version.hash)
    kept = versions.weights_file(chain[3].version, tmp_path, lambda: WEIGHTS)
    aside = here.rename(home.cache / "aside")
    assert state_hash(kept) == chain[3].version.hash  # even if a running node deletes it
    aside.rename(here)
    lost = content_path(home.blobs, chain[2].contents[0].content_hash)
    lost.rename(lost.with_name("aside"))
    assert versions.steps_here() == [0, 1, 2, 4, 5, 6]
    with pytest.raises(StoreError, match=r"version 3 are not on this disk; there are: 0-2, 4-6"):
        versions.weights_file(chain[2].version, tmp_path, lambda: WEIGHTS)
    lost.write_bytes(b"rotted")
    with pytest.raises(StoreError, match="can't be made from the deltas here"):
        versions.weights_file(chain[2].version, tmp_path, lambda: WEIGHTS)


@pytest.mark.usefixtures("child_is_here")
def test_many_deltas_are_applied_some_at_a_time(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delta, "MAX_MERGED", 2)
    chain = add_versions(home, 5, (), deltas=True)
    for step in (2, 5):
        made = read_versions(home).weights_file(chain[step - 1].version, tmp_path, lambda: WEIGHTS)
        assert state_hash(made) == chain[step - 1].version.hash


@pytest.mark.usefixtures("child_is_here")
def test_a_delta_that_the_node_deletes_meanwhile_gives_a_clear_error(home: Home, tmp_path: Path) -> None:
    chain = add_versions(home, 3, (), deltas=True)
    versions = read_versions(home)
    path = content_path(home.blobs, chain[1].contents[0].content_hash)

    def base() -> Path:
        path.unlink()
        return WEIGHTS

    with pytest.raises(StoreError, match="has just deleted files that version 3 is made from; try again"):
        versions.weights_file(chain[2].version, tmp_path, base)


@pytest.mark.slow
@pytest.mark.usefixtures("child_is_here")
@pytest.mark.parametrize("consent", [("--version", "0"), ("--yes",)])
def test_version_0_needs_consent_but_no_store(home: Home, tmp_path: Path, consent: tuple[str, ...]) -> None:
    refused = p2prl(home, "export", str(tmp_path / "out"))
    assert refused.exit_code == 2 and "base model" in refused.output and not (tmp_path / "out").exists()
    result = p2prl(home, "export", str(tmp_path / "out"), *consent)
    assert result.exit_code == 0 and f"has the weights of version {BASE}" in result.stdout, result.output
    assert weights_hash(tmp_path / "out") == BASE.hash
    assert not [path for path in tmp_path.iterdir() if path.name.startswith(".")], "the temporary folder is gone"


@pytest.mark.usefixtures("child_is_here")
def test_a_version_that_is_known_to_be_old_needs_consent(home: Home, tmp_path: Path) -> None:
    class Agrees(Reporter):
        def confirm(self, question: str) -> bool:
            return True

    add_versions(home, 5, (3, 5))
    database = open_database(home.database, factories.NOW)
    database.run("INSERT INTO marks VALUES (?, 18)", (swarm_key(MISSED_STEP, RECIPE.swarm_id),))
    database.close()
    refused = p2prl(home, "export", str(tmp_path / "out"))
    assert refused.exit_code == 2 and "version 18" in refused.output and "--version 5" in refused.output
    assert export.export(home, export.ExportRequest(folder=tmp_path / "out"), Agrees()).step == 5
    assert p2prl(home, "export", str(tmp_path / "named"), "--version", "5").exit_code == 0


@pytest.mark.usefixtures("child_is_here")
def test_a_missing_version_gives_a_clear_error(home: Home, tmp_path: Path) -> None:
    add_versions(home, 5, (3, 5))
    for args, code, words in (
        (("--version", "4"), 1, "version 4 are not on this disk; there are: 0, 3, 5"),
        (("--version", "6"), 2, "no version 6: the newest here is 5"),
    ):
        result = p2prl(home, "export", str(tmp_path / "out"), *args)
        assert (result.exit_code, words in result.output) == (code, True), result.output
    assert p2prl(Home.locate(tmp_path / "none"), "export", str(tmp_path / "out")).exit_code == 2
    assert not (tmp_path / "out").exists()
    (tmp_path / "full").mkdir()
    (tmp_path / "full" / "mine").touch()
    assert "is not empty" in p2prl(home, "export", str(tmp_path / "full")).output


@pytest.mark.usefixtures("child_is_here")
def test_a_folder_that_can_not_be_made_gives_a_clear_error(home: Home, tmp_path: Path) -> None:
    add_versions(home, 1, (1,))
    (tmp_path / "file").touch()
    result = p2prl(home, "export", str(tmp_path / "file" / "under" / "it"))
    assert result.exit_code == 2 and "name another folder" in result.output
    assert "Traceback" not in result.output and not isinstance(result.exception, OSError)


@pytest.mark.usefixtures("child_is_here")
def test_each_recipe_of_a_home_has_its_own_versions(home: Home, tmp_path: Path) -> None:
    add_versions(home, 2, (2,))
    other_swarm(home)
    assert read_versions(home).head == BASE
    make_home(tmp_path / "home")
    assert read_versions(home).head.step == 2


@pytest.mark.usefixtures("child_is_here")
def test_an_unusable_store_gives_a_clear_error(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    add_versions(home, 2, (2,))
    with monkeypatch.context() as later:
        later.setattr(codec, "SIGNATURE_CONTEXT", b"/3\0")
        result = p2prl(home, "export", str(tmp_path / "out"))
    assert result.exit_code == 1 and "another release may have made it" in result.output
    with sqlite3.connect(home.database) as connection:
        connection.execute("DELETE FROM manifests WHERE step = 1")
    assert "lacks a version of its chain" in p2prl(home, "export", str(tmp_path / "out")).output
    home.database.write_bytes(b"no database" * 1000)
    for suffix in ("-wal", "-shm"):
        home.database.with_name(home.database.name + suffix).unlink(missing_ok=True)
    assert "can't read the store" in p2prl(home, "export", str(tmp_path / "out")).output


def test_an_error_of_the_child_process_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("sys.executable", "/bin/false")
    with pytest.raises(StoreError, match="ended with code 1"):
        run_child(b"{}")
    child = tmp_path / "child"
    child.write_text("""#!/bin/sh\necho '{"kind": "ConfigError", "message": "no adapters"}'\n""")
    child.chmod(0o700)
    monkeypatch.setattr("sys.executable", str(child))
    with pytest.raises(ConfigError, match="no adapters"):
        run_child(b"{}")


def test_the_command_loads_no_torch(home: Home) -> None:
    script = "import sys, p2prl.cli.model.export, p2prl.operations.runs.export\n"
    script += "print([name for name in ('torch', 'transformers', 'hivemind') if name in sys.modules])"
    done = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.strip() == "[]"


@pytest.mark.usefixtures("child_is_here")
def test_the_folder_goes_to_the_hub(home: Home, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chain = add_versions(home, 2, (2,))
    (tmp_path / "hub").mkdir()
    with serving(tmp_path / "hub") as hub:
        monkeypatch.setattr(constants, "ENDPOINT", hub.url)
        monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)  # other tests have loaded models in this process
        monkeypatch.setenv("HF_TOKEN", "hf_secret")
        result = p2prl(home, "export", str(tmp_path / "out"), "--push-to-hub", "people/adder", "--json")
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout.splitlines()[-1])["url"] == f"{hub.url}/people/adder"
        assert (hub.made[0]["name"], hub.made[0]["visibility"]) == ("adder", "private")
        files = {path.name: path.read_bytes() for path in (tmp_path / "out").iterdir()}
        assert hub.uploaded == {f"people/adder/{name}": data for name, data in files.items()}
        assert weights_hash(tmp_path / "out") == chain[-1].version.hash
        push(tmp_path / "out", "people/open", "first", is_public=True)
        assert hub.made[-1].get("visibility") != "private" and "people/open/README.md" in hub.uploaded
        hub.uploaded.clear()
        with pytest.raises(ConfigError, match="--public"):
            push(tmp_path / "out", "people/open", "again")
        assert not hub.uploaded
        hub.state = "GatedRepo"
        with pytest.raises(P2prlError, match="hf auth login.*hf upload people/adder .* --private"):
            push(tmp_path / "out", "people/adder", "again")


@pytest.mark.usefixtures("child_is_here")
@pytest.mark.parametrize(("words", "step"), [((), 1), (("--version", "2"), 2)])
def test_a_collapsed_version_is_exported_only_by_its_number(home: Home, tmp_path: Path, words, step) -> None:
    chain = add_versions(home, 2, (1, 2))
    write_history(home, History({0: Score(0.1, 0.02), 1: Score(0.7, 0.02), 2: Score(0.0, 0.02)}))
    result = p2prl(home, "export", str(tmp_path / "out"), *words)
    assert weights_hash(tmp_path / "out") == chain[step - 1].version.hash
    assert ("clearly worse" in result.output) == (not words)
    assert not any(str(tmp_path).encode() in path.read_bytes() for path in (tmp_path / "out").iterdir())
