"""`bin/bench soak`: run three real nodes through restarts, pauses and changes of recipe, and look for what keeps growing."""

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from statistics import median

import click
import msgspec

from benchmarks.harness.report import Report, benchmark
from benchmarks.swarms.soak_run import LIMIT_MB, Sample, run_swarm

# A measure keeps growing if it rises by more than this from the second quarter to the third, and again to the fourth.
TOLERANCE = {"memory (MB)": 3.0, "open files": 1.0, "threads": 1.0}
DISK = "disk (MB)"  # fills up to its limit by design, and must stay there
Series = dict[tuple[str, str, str], list[tuple[float, float]]]  # (minute, value) by node, process and measure


class Trend(msgspec.Struct, frozen=True):
    node: str
    process: str
    measure: str
    quarters: list[float]  # the median of each quarter of the samples
    grows: bool


def series_of(samples: Sequence[Sample]) -> Series:
    series: Series = defaultdict(list)
    for sample in samples:
        for measure, value in sample.values.items():
            series[sample.node, sample.process, measure].append((sample.minute, value))
    return series


def trends(series: Series) -> list[Trend]:
    found = []
    num_samples = max(map(len, series.values()))
    for (node, process, measure), points in sorted(series.items()):
        values = [value for _, value in points]
        if len(values) < max(4, num_samples / 10):  # a short-lived helper, caught at random points of its start
            continue
        quarters = [median(values[len(values) * part // 4 : len(values) * (part + 1) // 4]) for part in range(4)]
        if measure == DISK:
            grows = max(quarters) > LIMIT_MB
        else:
            grows = all(after - before > TOLERANCE[measure] for before, after in pairwise(quarters[1:]))
        found.append(Trend(node, process, measure, quarters, grows))
    return found


def plot(series: Series, path: Path) -> None:
    from matplotlib.figure import Figure

    nodes = sorted({node for node, _, _ in series})
    processes = sorted({process for _, process, _ in series})
    measures = [*TOLERANCE, DISK]
    figure = Figure(figsize=(12, 9), layout="constrained")
    grid = figure.subplots(len(measures), len(nodes), sharex=True, sharey="row", squeeze=False)
    lines = {}
    for (node, process, measure), points in series.items():
        axes = grid[measures.index(measure)][nodes.index(node)]
        (lines[process],) = axes.plot(*zip(*points, strict=True), ".", ms=2, color=f"C{processes.index(process)}")
    for column, node in enumerate(nodes):
        grid[0][column].set_title(node)
        grid[-1][column].set_xlabel("minutes")
        lines["storage.cache"] = grid[-1][column].axhline(LIMIT_MB, color="grey", linestyle="--")
    for row, measure in enumerate(measures):
        grid[row][0].set(ylabel=measure, ylim=(0, None))
    figure.legend(lines.values(), lines.keys(), loc="outside lower center", ncols=4, markerscale=5)
    figure.savefig(path)


@benchmark
@click.option("--minutes", type=click.FloatRange(min=1), default=60.0, show_default=True, help="How long to run.")
@click.option(
    "--every",
    type=click.FloatRange(min=0.5),
    default=5.0,
    show_default=True,
    help="Minutes for each round of a pause, a restart and a change of recipe.",
)
@click.option(
    "--plot", "picture", type=click.Path(dir_okay=False, path_type=Path), default="soak.png", show_default=True
)
def soak(report: Report, minutes: float, every: float, picture: Path) -> None:
    """Run three nodes for a long time; exit with 1 if the memory, files, threads or disk of one keep growing."""
    picture.parent.mkdir(parents=True, exist_ok=True)
    run = run_swarm(minutes, every, report.say)
    series = series_of(run.samples)
    found = trends(series)
    is_flat = not any(trend.grows for trend in found)
    if report.as_json:
        report.print_json({"minutes": minutes, "counts": run.counts, "trends": found, "flat": is_flat})
    else:
        click.echo(", ".join(f"{number} {name}" for name, number in run.counts.items()) + ". Medians of each quarter:")
        for trend in found:
            quarters = "".join(f"{value:8.0f}" for value in trend.quarters)
            click.echo(f"{trend.node:<10}{trend.process:<30}{trend.measure:<12}{quarters}{'  grows' * trend.grows}")
    plot(series, picture)
    report.say(f"the plot is in {picture}")
    if not is_flat:
        raise click.exceptions.Exit(1)
