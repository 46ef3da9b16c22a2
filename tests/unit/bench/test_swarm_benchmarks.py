"""`bin/bench swarm`, at the smallest size."""

import json

import pytest
from click.testing import CliRunner

from benchmarks.swarms import swarm_run
from benchmarks.swarms.swarm import swarm


@pytest.mark.slow
def test_a_learner_that_lacks_groups_is_reported_as_idle(monkeypatch):
    for name, value in {"WARM_UP": 1, "STATE_BYTES": 4e8}.items():
        monkeypatch.setattr(swarm_run, name, value)
    result = CliRunner().invoke(swarm, ["--workers", "2", "--versions", "1", "--json"], catch_exceptions=False)
    busy = json.loads(result.stdout)["figures"]["busy_share"]
    assert 0 < busy["value"] < 0.5 and not busy["met"], "new keys alone fill no batch before longest_wait_s"
    assert busy["details"]["learner_sent_bytes"] >= busy["details"]["delta_bytes"] / 2 > 2e6
