"""The README's plot, from the raw runs in results/: `python -m benchmarks.staleness.readme_plot`."""

import re
from collections import defaultdict
from pathlib import Path
from statistics import fmean

from matplotlib.figure import Figure

from benchmarks.harness.report import read_lines
from benchmarks.staleness.staleness import DEFAULT, Run

DOCS = Path(__file__).parents[2] / "docs"
RUNS = Path(__file__).parents[1] / "results" / "staleness-runs.jsonl"
TASKS = ("addition", "two-largest")
AGES = (0, 4, 32, 64, 256)
LINES = {  # by a pattern for an objective at any of its rates: label, colour, style
    re.escape(DEFAULT): ("p2prl", "C0", "o-"),
    r"grpo(:learning_rate=[^:]+)?": ("GRPO at its best rate", "C1", "s-"),
    r"trl:linear:.+": ("TRL at its best falling rate", "C2", "D"),
}


def main() -> None:
    runs = read_lines(RUNS, Run)
    figure = Figure(figsize=(9, 3.4), layout="constrained")
    for axes, task in zip(figure.subplots(1, len(TASKS)), TASKS, strict=True):
        for pattern, (label, color, style) in LINES.items():
            tried = [run for run in runs if run.recipe == task and run.age in AGES]
            tried = [run for run in tried if re.fullmatch(pattern, run.objective)]
            rewards = defaultdict(list)
            for run in tried:
                rewards[run.age, run.objective].append(run.reward_final)
            best = dict(sorted(rewards, key=lambda key: fmean(rewards[key])))
            mine = [run for run in tried if run.objective == best.get(run.age)]
            ages = sorted({run.age for run in mine})
            means = [fmean(run.reward_final for run in mine if run.age == age) for age in ages]
            axes.plot([*map(AGES.index, ages)], means, style, color=color, label=label)
            axes.scatter([AGES.index(run.age) for run in mine], [run.reward_final for run in mine], 8, color, alpha=0.4)
        axes.set_xticks(range(len(AGES)), [*map(str, AGES)])
        axes.set(title=f"{task}, tiny model", xlabel="staleness, in versions", ylabel="final held-out reward")
    figure.legend(*figure.axes[0].get_legend_handles_labels(), loc="outside lower center", ncols=3, frameon=False)
    figure.savefig(DOCS / "staleness.png", dpi=110)


if __name__ == "__main__":
    main()
