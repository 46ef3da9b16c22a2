"""`bin/bench staleness`: options to runs over processes, kept one by one and resumed after any end; JSON and table."""

import json
import multiprocessing
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest
from click.testing import CliRunner

from benchmarks.cli import bench
from benchmarks.harness.processes import is_gone
from benchmarks.staleness import staleness_study
from benchmarks.staleness.staleness import NO_MAX_AGE, RunSpec, Settings, plan
from benchmarks.staleness.staleness_study import FULL, specs_of, staleness, study
from p2prl.errors import ConfigError, P2prlError

TINY = Settings(num_steps=2, groups_per_step=2, eval_prompts=4)
WAIT_S = 300


def given(*words: str) -> dict:
    return staleness.make_context("staleness", list(words)).params


def test_the_full_study_and_the_quick_one() -> None:
    full, quick = specs_of(given()), specs_of(given("--quick"))
    assert len(full) == len(FULL["objectives"]) * 7 * 5
    assert {spec.objective for spec in quick} == {"gepo_vcpo", "gepo", "grpo", "tis"}
    assert {(spec.age, spec.seed) for spec in quick} == {(0, 0), (0, 1), (32, 0), (32, 1)}
    assert {spec.settings for spec in full} == {Settings(num_steps=300)}
    assert {spec.settings for spec in quick} == {Settings(num_steps=250)}
    assert Settings().max_age == NO_MAX_AGE


def test_other_options_count_in_the_quick_study_too() -> None:
    words = ("--quick", "--objectives", "a3po", "--ages", "8", "--seeds", "1", "--law", "weibull", "--max-age", "4")
    (spec,) = specs_of(given(*words, "--first-seed", "100"))
    assert (spec.objective, spec.age, spec.seed, spec.law, spec.settings.max_age) == ("a3po", 8, 100, "weibull", 4)


@pytest.mark.parametrize("words", [["--ages", "0,x"], ["--seeds", "0"], ["--law", "gamma"], ["--steps", "-1"]])
def test_nonsense_is_a_usage_error(words: list[str]) -> None:
    assert CliRunner().invoke(staleness, words).exit_code == 2


@pytest.mark.slow
def test_a_whole_study_in_the_homes_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two steps each, in one worker; the second time without matplotlib, and with a table."""
    words = ["staleness", "--home", str(tmp_path), "--objectives", "gepo", "--ages", "0,1", "--seeds", "1"]
    words += ["--steps", "2", "--groups", "2", "--workers", "1"]
    made = CliRunner().invoke(bench, [*words, "--json"])
    assert made.exit_code == 0, made.output
    content = json.loads(made.stdout)
    assert content.keys() == {"schema", "runs", "summary"} and content["schema"] == 1
    assert {"objective", "age", "mean", "sd", "loss_vs_fresh_percent"} <= content["summary"][0].keys()
    assert [(run["objective"], run["age"], run["law"], run["seed"]) for run in content["runs"]] == [
        ("gepo", 0, "fixed", 0),
        ("gepo", 1, "fixed", 0),
    ]
    for run in content["runs"]:
        assert 0 < run["reward_final"] <= run["reward_best"] <= 1
        assert run["collapsed"] is (run["reward_final"] < run["reward_best"] / 2)
    assert (content["summary"][0]["age"], content["summary"][0]["loss_vs_fresh_percent"]) == (0, 0)
    folder = tmp_path / "cache" / "bench" / "staleness"
    assert json.loads((folder / "staleness.json").read_bytes()) == content
    assert {path.name for path in folder.glob("*.png")} == {"reward_by_age.png", "over_steps.png", "collapse.png"}

    monkeypatch.setitem(sys.modules, "matplotlib.figure", None)
    again = CliRunner().invoke(bench, words)
    assert again.exit_code == 0, again.output
    assert "2 of 2 runs are finished already" in again.stderr and "--install plots" in again.stderr
    assert again.stdout.startswith("| objective | age 0 | age 1 |") and "| `gepo` | 0." in again.stdout


@pytest.mark.long
def test_runs_are_the_same_over_one_worker_or_two_and_are_not_made_again(tmp_path: Path) -> None:
    specs = plan(("gepo", "tis"), (0, 1), (0,), "fixed", TINY)
    one, two, said = tmp_path / "one", tmp_path / "two", []
    first = [saved.run for saved in study(specs, one, 1, said.append)]
    assert len(said) == 4
    assert [saved.run for saved in study(specs, two, 2, said.append)] == first
    assert [(run.objective, run.age) for run in first] == [(spec.objective, spec.age) for spec in specs]

    damaged = next((one / "runs").glob("tis_fixed_age1*"))
    damaged.write_bytes(damaged.read_bytes()[:-9])
    said.clear()
    assert [saved.run for saved in study(specs, one, 1, said.append)] == first
    assert said[0] == "3 of 4 runs are finished already" and said[1].startswith("4/4 tis age 1 ") and len(said) == 2


@pytest.mark.slow
def test_an_unknown_objective_is_refused_before_any_run(tmp_path: Path) -> None:
    with pytest.raises(P2prlError, match="did you mean 'gepo_vcpo'"):
        study(plan(("gepo", "gepo_vcop"), (0,), (0,), "fixed", TINY), tmp_path, 1, lambda text: None)
    assert list((tmp_path / "runs").iterdir()) == []
    assert multiprocessing.active_children() == []


def test_a_summary_of_finished_runs_needs_one(tmp_path: Path) -> None:
    done = CliRunner().invoke(bench, ["staleness", "--quick", "--finished", "--out", str(tmp_path)])
    assert "no finished run" in done.stderr and done.exit_code


def test_two_studies_in_one_folder_are_refused(tmp_path: Path) -> None:
    with staleness_study.FileLock(tmp_path / ".lock"), pytest.raises(ConfigError, match="--out"):
        study((), tmp_path, 1, lambda text: None)


@pytest.mark.slow
def test_a_run_of_other_settings_counts_as_missing(tmp_path: Path) -> None:
    spec = RunSpec("gepo", "fixed", 0, 0, TINY)
    (saved,) = study([spec], tmp_path, 1, lambda text: None)
    assert staleness_study.load(spec, tmp_path) == saved
    (file,) = (tmp_path / "runs").iterdir()
    file.write_bytes(file.read_bytes().replace(spec.key().encode(), b"0" * 64))
    assert staleness_study.load(spec, tmp_path) is None


@pytest.mark.timeout(900)
@pytest.mark.long
def test_a_study_that_is_stopped_leaves_no_process_and_goes_on(tmp_path: Path) -> None:
    words = ["--objectives", "gepo,tis", "--ages", "0,2,4", "--seeds", "1", "--steps", "8", "--groups", "4"]
    command = [sys.executable, "-m", "benchmarks", "staleness", *words, "--workers", "2", "--json", "--out"]
    folder = tmp_path / "stopped"
    kept: dict[Path, int] = {}
    for number, code in ((signal.SIGKILL, -signal.SIGKILL), (signal.SIGINT, 130)):
        _stop_after_a_run([*command, str(folder)], number, code)
        found = _finished(folder)
        assert kept.items() <= found.items() and len(kept) < len(found) < 6
        kept = found
    resumed = subprocess.run([*command, str(folder)], capture_output=True, check=True, timeout=WAIT_S)
    assert resumed.stderr.decode().splitlines()[0].endswith(f"{len(kept)} of 6 runs are finished already")
    assert kept.items() <= _finished(folder).items()
    whole = subprocess.run(
        [*command, str(tmp_path / "whole"), "--workers", "1"], capture_output=True, check=True, timeout=WAIT_S
    )
    assert json.loads(whole.stdout) == json.loads(resumed.stdout)


def _stop_after_a_run(command: list[str], number: int, code: int) -> None:
    process = subprocess.Popen(command, stderr=subprocess.PIPE, stdout=subprocess.DEVNULL)
    assert process.stderr is not None
    with process.stderr:
        assert next((line for line in process.stderr if b"/6 " in line), b"")
        children = psutil.Process(process.pid).children(recursive=True)
        assert len(children) >= 2
        os.kill(process.pid, number)
        process.stderr.read()
    assert process.wait(WAIT_S) == code
    psutil.wait_procs([child for child in children if not is_gone(child)], timeout=WAIT_S)
    assert all(map(is_gone, children))


def _finished(folder: Path) -> dict[Path, int]:
    """Return the files of the finished runs, with their times."""
    return {path: path.stat().st_mtime_ns for path in (folder / "runs").glob("[!.]*")}


def test_runs_of_the_docs_are_reused_for_their_own_settings_only(tmp_path: Path) -> None:
    raw = Path(__file__).parents[3] / "benchmarks" / "results" / "staleness-runs.jsonl"
    words = ["staleness", "--out", str(tmp_path), "--raw", str(raw), "--finished", "--json", "--seeds", "1"]
    words += ["--objectives", "gepo_vcpo", "--ages", "0,5,32"]
    assert [run["age"] for run in json.loads(CliRunner().invoke(bench, words).stdout)["runs"]] == [0, 32]
    assert "no finished run" in CliRunner().invoke(bench, [*words, "--steps", "7"]).output
