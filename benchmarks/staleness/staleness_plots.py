"""Plots of a staleness study, where matplotlib is installed.

In: runs, their summary, their traces. Out: PNG files: final reward by age; effective sample size and gradient norm over
steps; the collapse diagnosis.
"""

import math
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from benchmarks.staleness.staleness import Run, Trace
from benchmarks.staleness.staleness_summary import Row
from p2prl.errors import P2prlError

SMOOTH_STEPS = 10
DIAGNOSIS = (
    ("ess_ratio", "effective sample size,\nshare of all answers", 0.0),
    ("kl", "KL to the sampler, a token", 1e-2),
    ("log_ratio_max", "largest log ratio", 1e-2),
    ("grad_norm", "gradient norm", 1e-3),
)


class NoPlots(P2prlError):
    """matplotlib is not installed; the message says how to get it."""


def draw(folder: Path, runs: Sequence[Run], rows: Sequence[Row], traces: Sequence[Trace]) -> list[Path]:
    """Write the plots to `folder`; returns their files."""
    Figure, colors = figure_class(), _colors(runs)
    ages = sorted({run.age for run in runs})
    kept = list(zip(runs, traces, strict=True))
    figures = {
        "reward_by_age.png": _reward_by_age(Figure(figsize=(8, 6.5), layout="constrained"), rows, ages, colors),
        "over_steps.png": _over_steps(
            Figure(figsize=(max(5.0, 3.2 * len(ages)), 6), layout="constrained"), kept, ages, colors
        ),
        "collapse.png": over_training(
            [pair for pair in kept if pair[0].age == ages[-1]],
            f"Collapse diagnosis at age {ages[-1]}: means over seeds, the lower ones of {SMOOTH_STEPS} steps",
        ),
    }
    for name, figure in figures.items():
        figure.savefig(folder / name, dpi=110)
    return [folder / name for name in figures]


def figure_class() -> Any:
    try:
        from matplotlib.figure import Figure
    except ImportError as error:
        raise NoPlots(f"no plots: {error}. Get matplotlib with: bin/p2prl --install plots") from None
    return Figure


def _colors(runs: Iterable[Run]) -> dict[str, str]:
    return {name: f"C{number % 10}" for number, name in enumerate(dict.fromkeys(run.objective for run in runs))}


def _reward_by_age(figure: Any, rows: Sequence[Row], ages: Sequence[int], colors: dict[str, str]) -> Any:
    axes = figure.subplots()
    places = {age: number for number, age in enumerate(ages)}  # evenly, so that 0 and 256 both show
    for objective, color in colors.items():
        mine = [row for row in rows if row.objective == objective]
        x, mean = [places[row.age] for row in mine], [row.mean for row in mine]
        band = [row.sd or 0.0 for row in mine]
        axes.plot(x, mean, "o-", color=color, label=objective)
        low, high = [m - s for m, s in zip(mean, band, strict=True)], [m + s for m, s in zip(mean, band, strict=True)]
        axes.fill_between(x, low, high, color=color, alpha=0.15)
        fallen = [(places[row.age], row.mean) for row in mine if row.num_collapsed]
        axes.plot([point[0] for point in fallen], [point[1] for point in fallen], "x", color=color, markersize=12)
    axes.set_xticks(range(len(ages)), [str(age) for age in ages])
    axes.set(
        xlabel="age, versions", ylabel="final reward", title="Final reward by age (band: sd over seeds; x: collapsed)"
    )
    _legend(figure, axes)
    return figure


def _over_steps(figure: Any, kept: Sequence[tuple[Run, Trace]], ages: Sequence[int], colors: dict[str, str]) -> Any:
    grid = figure.subplots(2, len(ages), sharex=True, sharey="row", squeeze=False)
    for column, age in enumerate(ages):
        for row, (name, label) in enumerate(
            (("ess_ratio", "effective sample size, share"), ("grad_norm", "gradient norm"))
        ):
            axes = grid[row][column]
            for objective, color in colors.items():
                values = _mean_trace(
                    [trace for run, trace in kept if (run.objective, run.age) == (objective, age)], name
                )
                axes.plot(values, color=color, label=objective, linewidth=1)
            if name == "grad_norm":
                axes.set_yscale("symlog", linthresh=1e-2)
            axes.set(title=f"age {age}" if row == 0 else "", ylabel=label if column == 0 else "")
            axes.set_xlabel("step" if row == 1 else "")
    _legend(figure, grid[0][0])
    return figure


def over_training(kept: Sequence[tuple[Run, Trace]], title: str) -> Any:
    """Return a figure with the reward and what explains it, for each objective. Raises NoPlots."""
    figure, colors = figure_class()(figsize=(9, 13), layout="constrained"), _colors([run for run, _ in kept])
    panels = figure.subplots(1 + len(DIAGNOSIS), 1, sharex=True)
    for objective, color in colors.items():
        mine = [(run, trace) for run, trace in kept if run.objective == objective]
        fallen = any(run.collapsed for run, _ in mine)
        style: dict[str, Any] = {"color": color, "linestyle": "--" if fallen else "-", "linewidth": 1}
        label = f"{objective} (collapsed)" if fallen else objective
        panels[0].plot(*_evaluated([run for run, _ in mine]), marker=".", label=label, **style)
        for axes, (name, _, _) in zip(panels[1:], DIAGNOSIS, strict=True):
            axes.plot(_mean_trace([trace for _, trace in mine], name), **style)
    for axes, (_, label, linear_below) in zip(panels[1:], DIAGNOSIS, strict=True):
        if linear_below:
            axes.set_yscale("symlog", linthresh=linear_below)
        axes.set_ylabel(label, fontsize="small")
    panels[0].set_ylabel("reward, held-out prompts", fontsize="small")
    panels[0].set_title(title)
    _legend(figure, panels[0])
    panels[-1].set_xlabel("step")
    return figure


def _evaluated(runs: Sequence[Run]) -> tuple[list[int], list[float]]:
    """Ticks and mean rewards of the policy in training, with its final one."""
    by_tick: dict[int, list[float]] = {}
    for run in runs:
        for tick, reward in (*run.evaluations, (run.settings.num_steps, run.reward_final)):
            by_tick.setdefault(tick, []).append(reward)
    return sorted(by_tick), [fmean(by_tick[tick]) for tick in sorted(by_tick)]


def _mean_trace(traces: Sequence[Trace], name: str) -> list[float]:
    """Mean over seeds, then over the last SMOOTH_STEPS ticks; NaN where no run made a step."""
    ticks = [_mean(values) for values in zip(*(trace[name] for trace in traces), strict=True)]
    return [_mean(ticks[max(0, tick - SMOOTH_STEPS + 1) : tick + 1]) for tick in range(len(ticks))]


def _mean(values: Iterable[float | None]) -> float:
    known = [value for value in values if value is not None and math.isfinite(value)]
    return fmean(known) if known else math.nan


def _legend(figure: Any, axes: Any) -> None:
    """Put the legend below the panels, where it hides no curve."""
    figure.legend(*axes.get_legend_handles_labels(), loc="outside lower center", ncols=2, fontsize="small")
