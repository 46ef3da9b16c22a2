"""`bin/bench reasoning`: tuned objectives on long completions, from fresh and from stale rollouts."""

import tempfile
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
from msgspec.json import Encoder

from benchmarks.harness.report import Report, benchmark
from benchmarks.reasoning import task
from benchmarks.reasoning.plot import draw
from benchmarks.staleness.off_policy import FRESH, split_objectives, steps_to
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, recipe_for, schedule
from benchmarks.staleness.saved_runs import SavedRuns
from p2prl.errors import ConfigError
from p2prl.operations.new_recipe import RecipeRequest, new_recipe
from p2prl.operations.reporter import Reporter
from p2prl.recipe import Recipe
from p2prl.runtime.paths import Home

MODEL = Path(__file__).parents[1] / "tasks" / "long-sums"
NUM_TRAINING_ROWS = 8192
NUM_HELD_OUT_ROWS = 384
GROUPS_PER_STEP = 2
DEFAULT = "default"  # a new recipe, with the rate that it is given
RIVALS = {  # the first three as in their recipes NAME-as-published
    "gepo": "gepo:kl=0.005:betas=[0.9,0.999]",
    "vcpo": "vcpo:by_spread=true:betas=[0.9,0.999]:weight_decay=0.1",
    "a3po": "a3po:clip=0.4:betas=[0.9,0.999]:weight_decay=0.017",
    "grpo": "dapo:betas=[0.9,0.999]",  # with a symmetric clip, this is GRPO with a token-level loss
}


@benchmark
@click.option(
    "--objectives",
    default=",".join([DEFAULT, *RIVALS]),
    show_default=True,
    help="These, or any NAME:KEY=VALUE:... Each but the default is tuned, unless it has a learning_rate.",
)
@click.option(
    "--seed", "seeds", default=[0], multiple=True, type=click.IntRange(0), help="May be given several times [0]."
)
@click.option("--rate", "rates", default=[3e-5, 1e-4, 3e-4], multiple=True, show_default=True, help="To tune among.")
@click.option("--staleness", default="30-34", show_default=True, help="In versions, as for `off-policy`.")
@click.option("--steps", default=192, show_default=True, type=click.IntRange(1))
@click.option("--every", default=48, show_default=True, type=click.IntRange(1), help="Steps between evaluations.")
@click.option("--prompts", default=256, show_default=True, type=click.IntRange(2, 256), help="Test problems.")
@click.option("--accuracy", default=0.5, show_default=True, help="Count the steps to this test accuracy.")
@click.option("--raw", type=click.Path(path_type=Path), help="Runs to reuse; new ones are added.")
@click.option("--finished", is_flag=True, help="Only show the runs that the file has.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw the runs into this image.")
def reasoning(
    report: Report,
    objectives: str,
    seeds: Sequence[int],
    rates: Sequence[float],
    staleness: str,
    steps: int,
    every: int,
    prompts: int,
    accuracy: float,
    raw: Path | None,
    finished: bool,
    plot: Path | None,
) -> None:
    """Train a small model on long sums, and show how much of the best fresh gain each objective keeps when stale.

    A rate is chosen on stale runs of seed 0, by the mean accuracy on validation problems over the whole run.
    """
    from p2prl.trainer.objective_options import check_objective  # which imports torch

    evaluation = Evaluation(prompts, num_samples=1, num_validation=prompts // 2)
    if plot and (plot.suffix not in (".png", ".svg", ".pdf") or not plot.parent.is_dir()):
        raise ConfigError(f"no plot can be saved as {plot}. Name a .png, .svg or .pdf file in a folder that exists")
    schedule(staleness, seed=0, num_steps=1, num_groups=1)  # typing errors must show before hours of training
    recipe = task_recipe(report.home)
    for name in split_objectives(objectives):
        check_objective(recipe_for(recipe, candidates(name, rates)[0]))
    file = raw or report.home.cache / "reasoning.jsonl"
    saved = SavedRuns(file, recipe, evaluation, steps)
    by_arm: dict[str, list[Run]] = {}
    for name in split_objectives(objectives):
        grid = [(Arm(objective, staleness), 0) for objective in candidates(name, rates)]
        if len(grid) > 1 and not finished:
            saved.complete(grid, every, report)
        tuned = [run for each in grid if (run := saved.find(*each))]
        if 0 < len(tuned) < len(grid):
            report.say(f"{name} has run at only {len(tuned)} of the {len(grid)} rates")
        best = best_arm(tuned, steps) if tuned else grid[0][0]
        for arm in (best, Arm(best.objective, FRESH)):
            if not finished:
                saved.complete([(arm, seed) for seed in seeds], every, report)
            if runs := [run for seed in seeds if (run := saved.find(arm, seed))]:
                by_arm[f"{name}, staleness {arm.staleness}"] = runs
    if not by_arm:
        raise ConfigError(f"{file} has no runs with these settings. Leave out --finished to make them")
    rows = summary(by_arm, steps, accuracy)
    if plot:
        draw(by_arm, plot)
    if report.as_json:
        report.print_json({"runs": rows})
        return
    for row in rows:
        click.echo(_text(row, accuracy))


def task_recipe(home: Home) -> Recipe:
    """Return a new recipe for the task, as a founder would get it."""
    settings = {
        "sampling.max_new_tokens": task.MAX_NEW_TOKENS,
        "learner.groups_per_step": GROUPS_PER_STEP,
        "learner.compute": "float32",  # the same on every CPU
    }
    with tempfile.TemporaryDirectory() as folder:
        train = Path(folder, "long-sums.jsonl")
        test = Path(folder, "test.jsonl")
        train.write_bytes(Encoder().encode_lines(task.rows(NUM_TRAINING_ROWS, "train")))
        test.write_bytes(Encoder().encode_lines(task.rows(NUM_HELD_OUT_ROWS, "test")))
        request = RecipeRequest(
            name="long-sums",
            path=Path(folder, "long-sums.toml"),
            model=f"folder:{MODEL}",
            environment=str(train),
            test=str(test),
            params={"grader": "regex", "pattern": rf"{task.ANSWER_MARK} (\d+)"},
            settings=settings,
        )
        return new_recipe(home, request, Reporter()).recipe


def candidates(name: str, rates: Sequence[float]) -> list[str]:
    """Return the objectives among which one entry of --objectives is tuned."""
    first, colon, choices = name.partition(":")
    objective = RIVALS.get(first, first) + colon + choices
    if first == DEFAULT or "learning_rate=" in choices:
        return [objective]
    return [f"{objective}:learning_rate={rate:g}" for rate in rates]


def best_arm(runs: Sequence[Run], num_steps: int) -> Arm:
    """Compare by the evaluations that all runs have, since saved ones may be longer or denser."""
    common = set(range(num_steps + 1)).intersection(*(run.validation for run in runs))
    return max(runs, key=lambda run: fmean(run.validation[step] for step in common)).arm


def summary(by_arm: dict[str, list[Run]], num_steps: int, accuracy: float) -> list[dict[str, Any]]:
    """Return a row for each run. `kept_share` compares a stale run's final gain with that of the best fresh arm."""

    def gain(run: Run) -> float:
        return run.held_out[num_steps] - run.held_out[0]

    fresh = [(fmean(map(gain, runs)), name) for name, runs in by_arm.items() if runs[0].arm.staleness == FRESH]
    best, best_name = max(fresh, default=(0.0, None))
    return [
        {
            "name": name,
            "staleness": run.arm.staleness,
            "seed": run.seed,
            "learning_rate": run.settings["learner"]["learning_rate"],
            "accuracy": run.held_out,
            "kept_share": gain(run) / best if best > 0 and run.arm.staleness != FRESH else None,
            "best_fresh": best_name,
            "steps_to_accuracy": steps_to(run.held_out, accuracy),
        }
        for name, runs in by_arm.items()
        for run in runs
    ]


def _text(row: dict[str, Any], accuracy: float) -> str:
    curve = ", ".join(f"{step}: {value:.2f}" for step, value in row["accuracy"].items())
    needed = row["steps_to_accuracy"]
    reached = f"never reaches {accuracy}" if needed is None else f"reaches {accuracy} after {needed:.0f} steps"
    kept = "" if row["kept_share"] is None else f"; keeps {row['kept_share']:.0%} of the gain of {row['best_fresh']}"
    return f"{row['name']}, seed {row['seed']}, rate {row['learning_rate']}: {curve}; {reached}{kept}"
