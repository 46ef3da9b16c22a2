"""Measures and prints the held-out reward of a run's first and last version."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import click
import msgspec

import p2prl
from benchmarks.harness.report import Report, add_line


class BeforeAfter(msgspec.Struct, frozen=True):
    versions: int
    before: tuple[float, float]  # the held-out reward of sampled episodes, and its standard error
    after: tuple[float, float]
    metrics: dict[str, list[float]]  # by step


def measure(learner: p2prl.Node, versions: int, metrics: Sequence[str], **options: Any) -> BeforeAfter:
    """`options` are those of `Node.evaluate`."""
    before, after = (learner.evaluate(version, **options) for version in (0, versions))
    steps = [row for row in learner.metrics() if row["step"]]
    return BeforeAfter(
        versions=versions,
        before=(before.reward, before.standard_error),
        after=(after.reward, after.standard_error),
        metrics={name: [round(row.get(name, 0.0), 3) for row in steps] for name in metrics},
    )


def store_and_print(report: Report, run: BeforeAfter, raw: Path | None) -> None:
    if raw:
        add_line(raw, run)
    if report.as_json:
        report.print_json(run)
        return
    for version, (reward, error) in ((0, run.before), (run.versions, run.after)):
        click.echo(f"version {version}: held-out reward {reward:.3f} +- {error:.3f}")
