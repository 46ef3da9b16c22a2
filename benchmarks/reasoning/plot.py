"""The plot of `bin/bench reasoning`. Each line is a mean over seeds, and fresh arms are dashed."""

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy

from benchmarks.staleness.off_policy import FRESH
from benchmarks.staleness.off_policy_run import Run

PANELS = {
    "completion_length": "tokens per completion",
    "entropy": "entropy, nats per token",
    "ess_ratio": "relative effective sample size",
}
SMOOTHING = 16  # steps


def draw(by_arm: Mapping[str, Sequence[Run]], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 6), layout="constrained")
    accuracy, *others = figure.subplots(2, 2, sharex=True).flat
    accuracy.set_title("test accuracy")
    colours: dict[str, str] = {}
    for name, runs in by_arm.items():
        arm = runs[0].arm
        style = colours.setdefault(arm.objective, f"C{len(colours) % 10}") + ("--" if arm.staleness == FRESH else "-")
        steps = sorted(set.intersection(*(set(run.held_out) for run in runs)))
        accuracy.plot(steps, [numpy.mean([run.held_out[step] for run in runs]) for step in steps], style, label=name)
        for axes, (metric, title) in zip(others, PANELS.items(), strict=True):
            values = numpy.mean([run.metrics[metric][: steps[-1]] for run in runs], axis=0)
            ends = range(1, len(values) + 1)
            axes.plot(ends, [values[max(0, end - SMOOTHING) : end].mean() for end in ends], style)
            axes.set_title(title)
    figure.supxlabel("training step")
    figure.legend(frameon=False, loc="outside right center")
    figure.savefig(path, dpi=100)
