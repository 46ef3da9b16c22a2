"""`bin/bench off-policy`: what stale rollouts cost a real model, by objective and over several seeds."""

import itertools
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click

from benchmarks.harness.report import Report, benchmark
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, schedule
from benchmarks.staleness.saved_runs import SavedRuns
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.operations.consent import require_consent

FRESH = "0"


@benchmark
@click.argument("recipe")
@click.option("--objectives", default="default,grpo,gepo,vcpo", show_default=True, help="Each as NAME:KEY=VALUE:...")
@click.option(
    "--staleness",
    default="4,24",
    show_default=True,
    help="Delays to compare with fresh rollouts, in versions. 22-26 cycles through these, 0+24 mixes two in each "
    "batch, and lognormal:24 or weibull:24 draws them from the GEPO paper's distributions.",
)
@click.option("--seed", "seeds", default=[0], multiple=True, show_default=True, help="May be given several times.")
@click.option("--steps", default=48, show_default=True, type=click.IntRange(1))
@click.option("--every", default=24, show_default=True, type=click.IntRange(1), help="Steps between evaluations.")
@click.option("--prompts", default=96, show_default=True, type=click.IntRange(1), help="Held-out prompts to evaluate.")
@click.option("--samples", default=0, type=click.IntRange(0), help="Samples for each of them. Without it: greedy.")
@click.option("--reward", default=0.5, show_default=True, help="Count the steps to this held-out reward.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="Runs to reuse; new ones are added.")
@click.option("--finished", is_flag=True, help="Only show the runs that the file has.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw the held-out rewards into this image.")
@consent_option
def off_policy(
    report: Report,
    recipe: str,
    objectives: str,
    staleness: str,
    seeds: Sequence[int],
    steps: int,
    every: int,
    prompts: int,
    samples: int,
    reward: float,
    raw: Path,
    finished: bool,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE on fresh and on stale rollouts, and show how much of the gain each objective keeps.

    Saved runs are recognised by the recipe's name, model and training settings. Give other data another name. Of several
    runs with one seed, the newest counts.
    """
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    evaluation = Evaluation(prompts, samples)
    delays = dict.fromkeys([*staleness.split(","), FRESH])
    for delay in delays:
        schedule(delay, seed=0, num_steps=1, num_groups=1)  # finds a typing error before hours of training
    arms = [Arm(objective, delay) for objective in split_objectives(objectives) for delay in delays]
    saved = SavedRuns(raw, chosen, evaluation, steps)
    missing = saved.missing((arm, seed) for seed in seeds for arm in arms)
    if missing and not finished:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        saved.complete(missing, every, report)
    runs = {arm: [run for seed in seeds if (run := saved.find(arm, seed))] for arm in arms}
    rows = [summary(runs[arm], runs[Arm(arm.objective, FRESH)], steps, reward) for arm in arms if runs[arm]]
    if plot:
        draw(rows, plot)
    if report.as_json:
        report.print_json({"runs": rows})
        return
    for row in rows:
        click.echo(_text(row, steps, reward))


def split_objectives(text: str) -> list[str]:
    """Split a list at its commas, except those in a value like `betas=[0.9,0.999]`."""
    return re.split(r",(?![^\[]*\])", text)


def summary(runs: Sequence[Run], fresh: Sequence[Run], num_steps: int, reward: float) -> dict[str, Any]:
    """Sum up the seeds of one arm. The share of the gain compares the seeds that the fresh arm has too."""
    arm = runs[0].arm
    common = sorted(set.intersection(*(set(run.held_out) for run in runs)))
    by_step = {step: [run.held_out[step] for run in runs] for step in common}
    seeds = {run.seed for run in runs} & {run.seed for run in fresh}

    def gain(of: Sequence[Run]) -> float:
        return sum(run.held_out[num_steps] - run.held_out[0] for run in of if run.seed in seeds)

    return {
        "name": f"{arm.objective}, staleness {arm.staleness}",
        "seeds": [run.seed for run in runs],
        "held_out": {step: {"reward": fmean(rewards), "by_seed": rewards} for step, rewards in by_step.items()},
        "mean_gain": fmean(fmean(by_step[step]) - fmean(by_step[0]) for step in common if 0 < step <= num_steps),
        "share_of_gain": gain(runs) / gain(fresh) if gain(fresh) > 0 else None,
        "steps_to_reward": steps_to({step: fmean(rewards) for step, rewards in by_step.items()}, reward),
        "samples": runs[0].samples,
    }


def steps_to(curve: Mapping[int, float], reward: float) -> float | None:
    """Return the step at which a curve first reaches a reward, interpolated between evaluations; None if it never does."""
    if curve[0] >= reward:
        return 0.0
    for before, after in itertools.pairwise(curve):
        if curve[after] >= reward:
            return before + (after - before) * (reward - curve[before]) / (curve[after] - curve[before])
    return None


def _text(row: dict[str, Any], num_steps: int, reward: float) -> str:
    curve = ", ".join(f"{step}: {each['reward']:.3f}" for step, each in row["held_out"].items())
    by_seed = ", ".join(f"{each:.3f}" for each in row["held_out"][num_steps]["by_seed"])
    share = row["share_of_gain"]
    kept = "no fresh gain to compare with" if share is None else f"{share:.0%} of the fresh gain"
    gained = f"a mean gain of {row['mean_gain']:.3f} over the run"
    needed = row["steps_to_reward"]
    reached = f"never reaches {reward}" if needed is None else f"reaches {reward} after {needed:.0f} steps"
    return f"{row['name']}: {curve}; at step {num_steps}, {by_seed} by seed and {kept}; {reached}; {gained}"


def draw(rows: Sequence[dict[str, Any]], path: Path) -> None:
    """Plot each arm's mean, with a band from its lowest to its highest seed."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.6), layout="constrained")
    axes = figure.subplots()
    for row in rows:
        steps = list(row["held_out"])
        by_seed = [each["by_seed"] for each in row["held_out"].values()]
        (line,) = axes.plot(steps, list(map(fmean, by_seed)), label=row["name"], marker="o")
        axes.fill_between(steps, list(map(min, by_seed)), list(map(max, by_seed)), color=line.get_color(), alpha=0.15)
    axes.set(xlabel="training step", ylabel="held-out reward")
    figure.legend(frameon=False, loc="outside right center")
    figure.savefig(path, dpi=110)
