"""`bin/bench rates` on the tiny model."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.cli import bench

pytestmark = pytest.mark.long


def run(folder, command, *words):
    files = ["--raw", folder / "runs.jsonl", "--home", folder / "home"]
    words = [command, "addition", "--steps", 2, "--prompts", 16, "--json", *files, *words]
    return CliRunner().invoke(bench, [*map(str, words)], catch_exceptions=False)


def test_a_study_of_rates_is_saved_and_never_mixes_other_evaluations(tmp_path):
    assert "no such run" in run(tmp_path, "rates", "--finished").stderr
    trained = run(tmp_path, "rates", "--seeds", 1, "--plot", tmp_path / "plot.png").stdout
    arms = json.loads(trained)["addition"]["arms"]
    assert "default" in arms and len(arms) >= 4
    assert (tmp_path / "plot.png").stat().st_size
    assert run(tmp_path, "rates", "--finished").stdout == trained
    assert "another --every" in run(tmp_path, "rates", "--every", 1).stderr
