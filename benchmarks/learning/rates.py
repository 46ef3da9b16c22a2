"""`bin/bench rates`: how much of the best fixed learning rate's gain a recipe has as it is written."""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any

import click

from benchmarks.harness.report import Report, benchmark
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, schedule
from benchmarks.staleness.saved_runs import SavedRuns
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError
from p2prl.operations.consent import require_consent

DEFAULT = "default"
SPACING = 3  # between two neighbouring rates of the grid
MAX_RATES = 7
LAST_STEPS = 8  # over which the final entropy is averaged

Runs = Mapping[str, Sequence[Run]]  # by DEFAULT or the fixed rate


@benchmark
@click.argument("names", metavar="RECIPE...", nargs=-1, required=True)
@click.option("--seeds", default=3, show_default=True, type=click.IntRange(1), help="For the recipe and the best rate.")
@click.option("--staleness", default="0-3", show_default=True, help="One delay, as in `bin/bench off-policy`.")
@click.option("--steps", default=96, show_default=True, type=click.IntRange(1))
@click.option("--every", default=24, show_default=True, type=click.IntRange(1), help="Steps between evaluations.")
@click.option("--prompts", default=64, show_default=True, type=click.IntRange(1), help="Held-out prompts to evaluate.")
@click.option("--samples", default=0, type=click.IntRange(0), help="Samples for each of them. Without it: greedy.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="Runs to reuse; new ones are added.")
@click.option("--finished", is_flag=True, help="Only show the runs that the file has.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw the held-out rewards into this image.")
@consent_option
def rates(
    report: Report,
    names: Sequence[str],
    seeds: int,
    staleness: str,
    steps: int,
    every: int,
    prompts: int,
    samples: int,
    raw: Path,
    finished: bool,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Compare each RECIPE with fixed learning rates, by the mean held-out gain over a run.

    The grid of fixed rates begins around the recipe's median rate, and grows until the first seed's best rate is not at its
    edge. Saved runs are recognised by the recipe's name, model and training settings, so start a new file after a
    change of the data or the trainer.
    """
    schedule(staleness, seed=0, num_steps=1, num_groups=1)  # finds a typing error before hours of training
    chosen = {name: recipes.find(name, (report.home.recipes,))[0] for name in names}
    if not finished:
        for name, recipe in chosen.items():
            require_consent(report.home, recipe, name, trust_code, Terminal())

    def study(recipe: recipes.Recipe) -> Runs:
        saved = SavedRuns(raw, recipe, Evaluation(prompts, samples), steps)

        def runs_of(rate: str, num_seeds: int) -> list[Run]:
            arm = Arm(DEFAULT if rate == DEFAULT else f"{DEFAULT}:learning_rate={rate}", staleness)
            if not finished:
                saved.complete([(arm, seed) for seed in range(num_seeds)], every, report)
            found = [run for seed in range(seeds) if (run := saved.find(arm, seed))]
            if any([step for step in run.held_out if step < steps] != [*range(0, steps, every)] for run in found):
                raise ConfigError(f"{raw} has runs of {recipe.name} with another --every; give theirs, or a new file")
            return found

        runs = search(seeds, steps, runs_of)
        if not runs:
            raise ConfigError(f"{raw} has no such run of {recipe.name}; leave out --finished")
        return runs

    studies = {recipe.name: study(recipe) for recipe in chosen.values()}
    if plot:
        draw(studies, plot)
    summaries = {name: summary(runs, steps) for name, runs in studies.items()}
    if report.as_json:
        report.print_json(summaries)
        return
    for name, each in summaries.items():
        click.echo(_text(name, each))


def mean_gain(run: Run, num_steps: int) -> float:
    """Return the mean held-out reward of the evaluations up to a step, less the base model's."""
    return fmean(reward for step, reward in run.held_out.items() if 0 < step <= num_steps) - run.held_out[0]


def search(num_seeds: int, num_steps: int, runs_of: Callable[[str, int], list[Run]]) -> Runs:
    """Return the runs of the recipe and of a grid around its rate. `runs_of` takes an arm and its number of seeds."""
    runs = {DEFAULT: runs_of(DEFAULT, num_seeds)}
    if not runs[DEFAULT]:
        return {}
    own_rate = median(rate for rate in runs[DEFAULT][0].metrics["lr"][:num_steps] if rate)

    def rate(power: int) -> str:
        return f"{own_rate * SPACING**power:.2g}"

    grid: dict[int, list[Run]] = {}
    best = 0
    missing = {-1, 0, 1}
    while missing and len(grid) < MAX_RATES:
        grid |= {power: runs_of(rate(power), 1) for power in sorted(missing)}
        gains = {power: mean_gain(found[0], num_steps) for power, found in grid.items() if found}
        best = max(gains, key=gains.__getitem__, default=0)
        missing = {best - 1, best + 1} - grid.keys()
    grid[best] = runs_of(rate(best), num_seeds)
    runs |= {rate(power): grid[power] for power in sorted(grid)}
    return {arm: found for arm, found in runs.items() if found}


def summary(runs: Runs, num_steps: int) -> dict[str, Any]:
    """Sum up a recipe's runs. The best rate is the best of those with the most seeds."""
    gains = {arm: [mean_gain(run, num_steps) for run in found] for arm, found in runs.items()}
    fixed = [arm for arm in runs if arm != DEFAULT]
    best = max(fixed, key=lambda arm: (len(gains[arm]), fmean(gains[arm])), default="")
    has_share = DEFAULT in runs and best and fmean(gains[best]) > 0
    arms = {
        arm: {
            "mean_gain": fmean(gains[arm]),
            "by_seed": gains[arm],
            "last_reward": fmean(run.held_out[num_steps] for run in found),
            "last_entropy": fmean(fmean(run.metrics["entropy"][:num_steps][-LAST_STEPS:]) for run in found),
            "samples": found[0].samples,
        }
        for arm, found in runs.items()
    }
    return {
        "best_rate": float(best) if best else None,
        "is_at_edge": best not in fixed[1:-1],
        "share_of_gain": fmean(gains[DEFAULT]) / fmean(gains[best]) if has_share else None,
        "arms": arms,
    }


def _text(name: str, study: dict[str, Any]) -> str:
    if study["share_of_gain"] is None:
        lines = [f"{name} has no gain of a fixed rate to compare with."]
    else:
        edge = ", which is at the edge of the grid" if study["is_at_edge"] else ""
        lines = [f"{name} has {study['share_of_gain']:.0%} of the gain at the best rate, {study['best_rate']:g}{edge}."]
    for arm, row in study["arms"].items():
        by_seed = ", ".join(f"{gain:.3f}" for gain in row["by_seed"])
        lines.append(
            f"  {arm}: a mean gain of {row['mean_gain']:.3f} ({by_seed} by seed); "
            f"it ends at a reward of {row['last_reward']:.2f} and an entropy of {row['last_entropy']:.2f}"
        )
    return "\n".join(lines)


def draw(studies: Mapping[str, Runs], path: Path) -> None:
    """Plot every run, in one panel for each recipe."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(4 * len(studies), 3.4), layout="constrained")
    panels = figure.subplots(1, len(studies), sharey=True, squeeze=False)[0]
    for axes, (name, runs) in zip(panels, studies.items(), strict=True):
        for number, (arm, found) in enumerate(runs.items()):
            style = "k-" if arm == DEFAULT else f"C{number - 1 if DEFAULT in runs else number}--"
            for run in found:
                axes.plot([*run.held_out], [*run.held_out.values()], style, label=arm if run is found[0] else None)
        axes.set(xlabel="training step", title=name)
        axes.legend(frameon=False, ncols=2, loc="upper center", bbox_to_anchor=(0.5, -0.2))
    panels[0].set_ylabel("held-out reward")
    figure.savefig(path, dpi=110)
