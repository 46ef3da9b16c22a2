"""`bin/bench swarm` and `bin/bench workers`, at the smallest size."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.learning.workers import workers
from benchmarks.swarms import swarm_run
from benchmarks.swarms.swarm import swarm
from p2prl.recipe.presets import SCREENING


@pytest.mark.slow
def test_a_learner_that_lacks_groups_is_reported_as_idle(monkeypatch):
    for name, value in {"WARM_UP": 1, "STATE_BYTES": 4e8}.items():
        monkeypatch.setattr(swarm_run, name, value)
    result = CliRunner().invoke(swarm, ["--workers", "2", "--versions", "1", "--json"], catch_exceptions=False)
    busy = json.loads(result.stdout)["figures"]["busy_share"]
    assert 0 < busy["value"] < 0.5 and not busy["met"], "new keys alone fill no batch before longest_wait_s"
    assert busy["details"]["learner_sent_bytes"] >= busy["details"]["delta_bytes"] / 2 > 2e6


@pytest.mark.long
def test_more_workers_reach_a_reward_sooner_and_runs_are_kept(tmp_path):
    options = ["--size=1", "--size=8", "--seeds=1", "--target=0.76", f"--runs={tmp_path / 'runs'}", "--json"]
    first, again = (json.loads(CliRunner().invoke(workers, options, catch_exceptions=False).stdout) for _ in range(2))
    one, eight = (figure["value"] for figure in first["figures"].values())
    assert one > 2 * eight > 0
    assert again["figures"] == first["figures"] and len((tmp_path / "runs").read_text().splitlines()) == 2


@pytest.mark.slow
def test_a_target_that_needs_no_training_takes_no_time_whatever_an_older_release_stored(tmp_path):
    settings = {"num_workers": 1, "screening": SCREENING, "seed": 0, "target": 0.5}
    older = json.dumps(settings | {"time": 7.0, "num_steps": 2, "groups_per_step": 32.0, "staleness": 1.0})
    (tmp_path / "runs").write_text(older + "\n")
    options = ["--size=1", "--seeds=1", "--target=0.5", f"--runs={tmp_path / 'runs'}", "--json"]
    result = CliRunner().invoke(workers, options, catch_exceptions=False)
    assert [figure["value"] for figure in json.loads(result.stdout)["figures"].values()] == [0.0]
    assert "higher --target" in result.stderr and "not counted" in result.stderr
    assert (tmp_path / "runs").read_text().splitlines()[:-1] == [older]
