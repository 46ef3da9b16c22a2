"""`bin/bench` lists every benchmark and ends with the exit codes of the `p2prl` command."""

import click
import pytest
from click.testing import CliRunner

from benchmarks.cli import Benchmarks, bench
from p2prl.errors import ConfigError


def test_each_listed_benchmark_is_there() -> None:
    listing = CliRunner().invoke(bench, ["--help"])
    assert listing.exit_code == 0
    assert set(bench.commands) == {
        "agent",
        "crowd",
        "handovers",
        "endurance",
        "faults",
        "history",
        "long-answers",
        "node",
        "off-policy",
        "version",
        "race",
        "rates",
        "reasoning",
        "replay",
        "rollout",
        "routing",
        "scale",
        "sharing",
        "shop",
        "soak",
        "speed-up",
        "staleness",
        "step",
        "swarm",
        "tools",
        "wear",
        "weights",
        "warm-start",
    }
    for name in bench.commands:
        assert name in listing.output
        assert CliRunner().invoke(bench, [name, "--help"]).exit_code == 0


def test_an_unknown_benchmark_is_a_usage_error() -> None:
    assert CliRunner().invoke(bench, ["nod"]).exit_code == 2


@pytest.mark.parametrize(("error", "code"), [(KeyboardInterrupt(), 130), (ConfigError("no such engine"), 2)])
def test_exit_codes(error: BaseException, code: int) -> None:
    @click.command()
    def failing() -> None:
        raise error

    done = CliRunner().invoke(Benchmarks(commands=[failing]), ["failing"])
    assert done.exit_code == code
    assert str(error) in done.stderr and "Traceback" not in done.stderr
