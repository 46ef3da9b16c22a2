"""The commands of the pages with benchmarks that have no test of their own: at their smallest size, or on the stored runs."""

import json
import runpy
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from benchmarks.cli import bench
from benchmarks.endurance import handovers
from benchmarks.harness.report import read_lines
from benchmarks.staleness import readme_plot
from p2prl.recipe import find
from p2prl.rollout import engine_client

RESULTS = readme_plot.RUNS.parent
pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def copy_of_results(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(RESULTS, tmp_path / "results"))
    monkeypatch.setenv("P2PRL_HOME", str(tmp_path / "home"))


@pytest.mark.parametrize(
    ("command", "figure"),
    [
        ("long-answers --raw long-answers.jsonl", "0.847"),
        pytest.param(
            "sharing --case 4x4090 --versions 1 --no-unshared", "| `4x4090` | 1 | 11 |  | ", marks=pytest.mark.long
        ),
        pytest.param("crowd --volunteers 2 --minutes 10", "| 10 | 175 | 1.05 |", marks=pytest.mark.long),
    ],
)
def test_a_benchmark_prints_its_figure(command, figure):
    result = CliRunner().invoke(bench, command.split(), catch_exceptions=False)
    assert result.exit_code == 0 and figure in result.output, result.output


@pytest.mark.filterwarnings("ignore:.*found in sys.modules")
@pytest.mark.parametrize(
    ("command", "heading"),
    [
        ("audits.part_checks addition transformers:float32 2", "honest"),
        ("audits.checks addition 2", "all checks"),
        ("audits.withheld addition 32", "of its groups"),
        ("audits.draw_limits addition 2", "bfloat16"),
        ("audits.draw_engines draws.jsonl", "honest"),
        pytest.param("audits.checked_swarm 5", "of CPU time for each", marks=pytest.mark.long),
        pytest.param("traffic.wire_costs", "a message on", marks=pytest.mark.long),
    ],
)
def test_a_script_runs_to_its_report(command, heading, monkeypatch, capfd):
    monkeypatch.setattr(sys, "argv", command.split())
    monkeypatch.setattr(engine_client, "SILENCE_TIMEOUT_S", engine_client.SILENCE_TIMEOUT_S)  # scripts raise it
    runpy.run_module(f"benchmarks.{sys.argv[0]}", run_name="__main__", alter_sys=True)
    assert heading in capfd.readouterr().out


@pytest.mark.long
@pytest.mark.needs("trl")
def test_trl_trains_on_a_recipe():
    command = [sys.executable, "-m", "benchmarks.learning.trl_run", "--steps", "2"]
    run = json.loads(subprocess.check_output(command, cwd=RESULTS.parents[1]))
    assert "trl:linear:0.0003" in run.values()
    assert run["evaluations"][0][1] == pytest.approx(0.73, abs=0.05)


@pytest.mark.long
@pytest.mark.needs("trl")
@pytest.mark.timeout(1800)
def test_a_version_is_timed_beside_trl():
    result = CliRunner().invoke(
        bench, ["version", "--case", "short", "--trl", "generate", "--json"], catch_exceptions=False
    )
    assert json.loads(result.stdout)["cases"]["short"]["times_trl"] > 0, result.output


def test_the_readme_plot_comes_from_the_stored_runs(tmp_path, monkeypatch):
    monkeypatch.setattr(readme_plot, "DOCS", tmp_path)
    readme_plot.main()
    assert (tmp_path / "staleness.png").read_bytes().startswith(b"\x89PNG")


def test_the_cost_of_kills_comes_from_the_stored_runs(capsys):
    handovers.print_summary(read_lines(RESULTS / "handovers.jsonl", handovers.Run))
    assert "cost -0.001 of the training reward, with a standard error of 0.004" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("name", "options", "figure"),
    [
        ("word-problems", "step-size.jsonl --target 1", "start 0.463 (0.398 to 0.490), end 0.537 (0.530 to 0.570)"),
        ("scan", "step-size.jsonl --target 1", "start 0.568 (0.560 to 0.630), end 0.660 (0.595 to 0.670)"),
        (
            "scan-16",
            "crowd.jsonl --target 0.1 --arms alone:learner.groups_per_step=32,"
            "100:speed=0.33:up_mbit=20:latency_s=0.05:helpers=0",
            "0 helpers: 3.9 times as fast (seconds by seed: 151, 195, 174",
        ),
        (
            "word-problems",
            "crowd.jsonl --target 0.55 --arms alone:learner.groups_per_step=16,"
            "100:speed=0.33:up_mbit=20:latency_s=0.05:helpers=0",
            "(seconds by seed: 217, 283;",
        ),
        (
            "scan-64",
            "crowd.jsonl --target 0.3 --arms alone:learner.groups_per_step=32,3:up_mbit=20:latency_s=0.05",
            "2.3 times as fast (seconds by seed: 103, 178, 66",
        ),
        (
            "word-problems-grpo",
            "word-problems.jsonl --target 1 --arms alone:learner.learning_rate=2e-4",
            "end 0.540 (0.485 to 0.560)",
        ),
    ],
)
def test_the_gains_come_from_the_stored_runs(tmp_path, name, options, figure):
    (tmp_path / "named.toml").write_text(find("addition")[1].replace('name = "addition"', f'name = "{name}"', 1))
    words = f"--finished --seed 1 --seed 2 --seed 3 --raw {options}"
    result = CliRunner().invoke(bench, ["speed-up", str(tmp_path / "named.toml"), *words.split()])
    assert figure in result.output, result.output
