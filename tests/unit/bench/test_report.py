"""Whether a target is met, quantiles that were really seen, the JSON and the table."""

import json

import click
import pytest
from click.testing import CliRunner
from hypothesis import given
from hypothesis import strategies as st

from benchmarks.harness.report import Figure, Report, benchmark, quantile, spread


def figure(**over) -> Figure:
    return Figure(**({"name": "join", "value": 1.0, "unit": "s", "how": "a clock", "target": 3.0} | over))


@benchmark
@click.option("--broken", default="")
def example(report: Report, broken: str) -> None:
    """Nothing but its report."""
    report.say("measuring")
    reference = {"reference": 0.5, "reference_how": "hivemind"}
    report.finish([figure(**reference), figure(name="idle", value=96.0, at_least=True, broken=broken)], extra={"a": 1})


@pytest.mark.parametrize(
    ("over", "met"),
    [
        ({}, True),
        ({"value": 3.0}, False),
        ({"target": None}, None),
        ({"value": 96.0, "target": 95.0, "at_least": True}, True),
        ({"value": 94.9, "target": 95.0, "at_least": True}, False),
        ({"broken": "torch was imported"}, False),
        ({"target": None, "broken": "torch was imported"}, False),
    ],
)
def test_met(over: dict, met: bool | None) -> None:
    assert figure(**over).met is met


@given(st.lists(st.floats(-1e6, 1e6), min_size=1), st.floats(0, 1))
def test_a_quantile_is_the_smallest_sample_that_enough_samples_do_not_exceed(
    samples: list[float], share: float
) -> None:
    value = quantile(samples, share)
    assert value in samples
    assert sum(sample <= value for sample in samples) >= share * len(samples) - 1e-6
    assert sum(sample < value for sample in samples) < max(share * len(samples), 1)


def test_a_quantile_of_nothing_is_refused() -> None:
    with pytest.raises(ValueError, match="no samples"):
        quantile([], 0.5)


def test_a_figure_of_samples_has_their_quantile_and_spread() -> None:
    samples = [float(number) for number in range(100, 0, -1)]
    assert spread(samples) == {"p50": 50.0, "p95": 95.0, "min": 1.0, "max": 100.0}
    made = Figure.of(samples, share=0.95, name="a", unit="s", how="", details={"more": 1.0})
    assert (made.value, made.num_samples, made.details) == (95.0, 100, spread(samples) | {"more": 1.0})


def test_the_json_names_each_figure_once_and_says_whether_all_targets_were_met() -> None:
    done = CliRunner().invoke(example, ["--json"])
    (line,) = done.stdout.splitlines()
    content = json.loads(line)
    assert (content["schema"], content["met"], content["extra"]) == (1, True, {"a": 1})
    assert content["machine"].keys() == {"cores", "python", "load", "load_after"}
    row = {"value": 1.0, "unit": "s", "reference": 0.5, "target": 3.0, "met": True, "how": "a clock"}
    assert row.items() <= content["figures"]["join"].items()
    assert "measuring" in done.stderr
    assert json.loads(CliRunner().invoke(example, ["--json", "--broken", "no"]).stdout)["met"] is False


def test_the_table_has_value_target_verdict_and_method() -> None:
    shown = CliRunner().invoke(example, ["--broken", "it was not idle"]).stdout
    rows = {line.split()[0]: line.rstrip() for line in shown.splitlines() if line}
    assert "1 s" in rows["join"] and "< 3" in rows["join"] and rows["join"].endswith("met")
    assert ">= 3" in rows["idle"] and rows["idle"].endswith("missed")
    assert "a clock. Reference: hivemind." in shown.replace("\n", " ")
    assert "it was not idle" in shown
