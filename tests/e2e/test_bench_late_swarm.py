"""`bin/bench late-swarm` on the tiny model."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.staleness.late_swarm import late_swarm


@pytest.mark.long
def test_the_late_worker_is_trained_on_and_the_export_is_scored(tmp_path):
    words = ["addition", "--versions", "40", "--behind", "6", "--home", str(tmp_path), "--json"]
    run = json.loads(CliRunner().invoke(late_swarm, words, catch_exceptions=False).stdout)
    assert min(run["trained"].values()) > 0
    assert max(run["metrics"]["age_transfer"]) > 0.1
    assert run["reward"] > 0.7
