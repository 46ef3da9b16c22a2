"""The figures of `bin/bench scale`: what a window of traffic gives, how growth is fitted, and a small swarm for real."""

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from benchmarks.cli import bench
from benchmarks.traffic import scale


def row(nodes: int, **rates: float) -> scale.Row:
    return scale.Row(nodes, "idle", 60.0, rates, {}, 0.0, None)


def test_rates_are_the_mean_of_the_chosen_nodes_over_the_window() -> None:
    first = scale.Look(10.0, {0: {"hello": 100}, 1: {"hello": 50}, 2: {"hello": 7}}, frozenset({2}))
    moved = {0: {"hello": 300, "lease": 40}, 1: {"hello": 150}, 2: {"hello": 9_000}}
    last = scale.Look(20.0, moved, frozenset({2}))
    assert scale.rates(first, last, {0, 1}) == {"hello": 15.0, "lease": 2.0}


def test_exponents_are_those_of_the_curves() -> None:
    rows = [row(nodes, hello=3.0 * nodes, directory=0.5 * nodes**2, lease=7.0) for nodes in (4, 8, 16)]
    fitted = scale.exponents(rows)
    found = [fitted[f"ordinary node, B/s: {kind}"] for kind in ("hello", "directory", "lease")]
    assert found == pytest.approx([1.0, 2.0, 0.0], abs=1e-9)


def test_contents_are_no_control_traffic() -> None:
    found = scale.figures(row(4, hello=10.0, digest=5.0, weights=1e6, group=1e5))
    assert found["ordinary node, B/s: all control"] == 15.0


@pytest.mark.slow
def test_five_nodes(tmp_path: Path) -> None:
    states = [f"--state={state}" for state in scale.STATES]
    done = CliRunner().invoke(
        bench, ["scale", "--nodes", "5", *states, "--seconds", "20", "--json", "--home", str(tmp_path)]
    )
    assert done.exit_code == 0, done.output
    rows = json.loads(done.stdout)["rows"]
    (idle,), (slow,), (working,) = rows.values()
    assert idle["versions_per_hour"] == 0 and "announce" not in idle["ordinary"]
    assert working["versions_per_hour"] > 100
    assert 0 < working["follow_s"] < 10 and 0 < working["takeover_s"] < 10
    assert working["ordinary"]["group"] > 100
    assert working["leader"]["group"] > working["ordinary"]["group"]
    assert idle["ordinary"]["ping"] > 0 and 0 < idle["leader_calls_per_s"] < working["leader_calls_per_s"]
    assert idle["drawn_per_s"] == 0 < working["drawn_per_s"]
    kept = (tmp_path / "cache" / "bench" / "scale.jsonl").read_text().splitlines()
    assert [json.loads(line) for line in kept] == [idle, slow, working]


@pytest.mark.parametrize("sizes", ["4,8", "four", ""])
def test_other_sizes_are_refused(sizes: str) -> None:
    done = CliRunner().invoke(bench, ["scale", "--nodes", sizes])
    assert done.exit_code == 2
    assert "at least 5 nodes" in done.output
