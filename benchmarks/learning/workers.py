"""`bin/bench workers`: the time to a fixed reward against the number of workers, with real learning on the tiny model."""

import asyncio
import itertools
import math
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean, stdev

import click
import msgspec

from benchmarks.harness.report import Figure, Report, add_line, benchmark, read_lines
from benchmarks.staleness.staleness_plots import figure_class
from p2prl.recipe.presets import SCREENING

SIZES = (1, 4, 8, 16, 32, 256)
ENOUGH = 8  # workers that feed the learner; only larger swarms have a surplus, and also run without screening
REVISION = 2  # of the method; in revision 1, the leader did not generate


class Run(msgspec.Struct, frozen=True):
    """Its settings, and the fields of `workers_run.Reached`."""

    num_workers: int
    screening: int
    seed: int
    target: float
    time: float | None
    num_steps: int
    groups_per_step: float
    staleness: float
    revision: int = 1


@benchmark
@click.option("--size", "sizes", multiple=True, type=click.IntRange(1, 4096), default=SIZES, show_default=True)
@click.option("--seeds", default=4, show_default=True, type=click.IntRange(min=1))
@click.option("--target", default=0.9, show_default=True, type=click.FloatRange(0, 1), help="The held-out reward.")
@click.option(
    "--runs", type=click.Path(dir_okay=False, path_type=Path), help="Keep runs in this file, and go on from it."
)
@click.option("--plot", type=click.Path(dir_okay=False, path_type=Path), help="Write the plot to this file.")
def workers(
    report: Report, sizes: tuple[int, ...], seeds: int, target: float, runs: Path | None, plot: Path | None
) -> None:
    """Measure the time to a fixed reward with 1 to 256 workers, with and without screening."""
    from benchmarks.learning import workers_run

    if plot:
        figure_class()  # fail before the runs
    stored = read_lines(runs, Run) if runs else []
    known = {(run.num_workers, run.screening, run.seed, run.target): run for run in stored if run.revision == REVISION}
    if any(run.revision != REVISION for run in stored):
        report.say(f"{runs} has runs that another release measured differently; they stay there, but are not counted")
    arms = {(size, each): list[Run]() for size in sorted(sizes) for each in (SCREENING, 1) if each > 1 or size > ENOUGH}
    for seed, (size, screening) in itertools.product(range(seeds), arms):
        settings = size, screening, seed, target
        if (run := known.get(settings)) is None:
            run = Run(*settings, *asyncio.run(workers_run.run(*settings, report.say)), revision=REVISION)
            report.say(f"seed {seed}, {size} workers, screening {screening}: {run.num_steps} steps")
            if runs:
                add_line(runs, run)
        arms[size, screening].append(run)
    figures = {arm: _figure(of_arm) for arm, of_arm in arms.items()}
    if plot:
        _plot(plot, figures, target)
    report.finish(list(figures.values()))


def _figure(runs: Sequence[Run]) -> Figure:
    times = [run.time for run in runs if run.time is not None]
    return Figure(
        name=f"workers_{runs[0].num_workers}_screening_{runs[0].screening}",
        value=fmean(times or [math.nan]),
        unit="step times",
        how=f"the mean time until the held-out reward is {runs[0].target}",
        num_samples=len(times),
        details={
            "standard_error": stdev(times) / math.sqrt(len(times)) if len(times) > 1 else 0.0,
            "groups_per_step": fmean(run.groups_per_step for run in runs),
            "staleness": fmean(run.staleness for run in runs),
        },
        broken="a run did not reach the target" if len(times) < len(runs) else "",
    )


def _plot(path: Path, figures: Mapping[tuple[int, int], Figure], target: float) -> None:
    picture = figure_class()(figsize=(7, 4), layout="constrained")
    axes = picture.subplots()
    for screening, label in ((SCREENING, f"screening = {SCREENING}"), (1, "no screening")):
        points = {size: figure for (size, each), figure in figures.items() if each == screening}
        errors = [figure.details["standard_error"] for figure in points.values()]
        axes.errorbar([*points], [figure.value for figure in points.values()], errors, fmt="o-", capsize=3, label=label)
    axes.axvline(ENOUGH, color="grey", linestyle=":", label="enough workers to feed the learner")
    axes.set(xscale="log", xlabel="workers", ylabel="time, in steps of the learner")
    axes.set_yscale("log", base=2)
    axes.yaxis.set_major_formatter("{x:g}")
    sizes = sorted({size for size, _ in figures})
    axes.set_xticks(sizes, [*map(str, sizes)])
    axes.minorticks_off()
    axes.set_title(f"Time to a held-out reward of {target}: tiny model, mean and standard error")
    axes.grid(alpha=0.3)
    axes.legend()
    picture.savefig(path, dpi=110)
