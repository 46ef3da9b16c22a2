"""`bin/bench endurance` on the tiny model."""

import json
import shutil
from collections import Counter

import pytest
from click.testing import CliRunner

from benchmarks.cli import bench
from benchmarks.endurance.nodes import command
from p2prl import recipe as recipes


@pytest.mark.parametrize(
    ("keys", "delay", "remedy"),
    [
        ("", 2, "last_version"),
        ("last_version = 9\ncounts_rows = true", 2, "--epochs"),
        ("last_version = 9", 999, "--delay"),
    ],
)
def test_a_recipe_that_would_stall_is_refused(tmp_path, keys, delay, remedy):
    (tmp_path / "tiny.toml").write_text(recipes.find("addition")[1].replace("[learner]", f"[learner]\n{keys}"))
    words = [tmp_path / "tiny.toml", tmp_path / "run", "--delay", delay, "--home", tmp_path]
    result = CliRunner().invoke(bench, ["endurance", *map(str, words)])
    assert result.exit_code == 2 and remedy in result.stderr


@pytest.mark.long
@pytest.mark.timeout(3600)
def test_a_disturbed_run_goes_on_from_a_copy_without_caches(tmp_path, monkeypatch, pytestconfig):
    monkeypatch.setenv("PYTHONPATH", str(pytestconfig.rootpath))
    monkeypatch.chdir(tmp_path)
    # Each disturbance waits until all nodes are back, which can take 200 versions on a busy machine.
    command(tmp_path / "home", "recipe", "new", "tiny", "--from", "addition", "--set", "learner.last_version=1000")
    words = ["endurance", "tiny.toml", "--delay", "6", "--home", "home", "--json", "--plot", "run.png"]
    first = CliRunner().invoke(bench, [*words, "here", "--minutes", "1"], catch_exceptions=False)
    assert "not finished" in first.stderr
    shutil.copytree("here", "there", ignore=shutil.ignore_patterns("cache"))
    shutil.rmtree("here")
    second = CliRunner().invoke(bench, [*words, "there"], catch_exceptions=False)
    assert second.exit_code == 0, second.stderr
    run = json.loads(second.stdout)
    events = Counter(event["what"] for event in run["events"])
    assert (events["start"], events["friends leave"], events["friends return"]) == (2, 1, 1)
    assert events["leader killed"] >= 2
    assert sum(num for age, num in run["groups_by_age"].items() if int(age) >= 6) > 100
    assert run["scores"]["1000"]["greedy"] > 0.95  # The built-in model is already right if it is greedy.
    assert run["validation"]["1000"] > run["validation"]["0"] + 0.1
    assert len(run["validation"]) > len(run["scores"])
    assert (tmp_path / "run.png").read_bytes().startswith(b"\x89PNG")
