"""`bin/bench routing`: compare ways of training on a task whose answer is one token."""

from pathlib import Path
from typing import Any

import click
import msgspec
import tomlkit

from benchmarks.harness.recipes import with_changes
from benchmarks.harness.report import Figure, Report, add_line, benchmark, read_lines
from benchmarks.staleness.off_policy_run import recipe_for, settings_of
from p2prl.errors import ConfigError
from p2prl.recipe import Recipe

FILE = click.Path(dir_okay=False, path_type=Path)


@benchmark
@click.argument("recipe_file", metavar="RECIPE", type=FILE)
@click.argument("train_file", metavar="TRAIN", type=FILE)
@click.argument("held_out_file", metavar="HELD_OUT", type=FILE)
@click.argument("arms", nargs=-1, required=True)
@click.option("--raw", type=Path, required=True, help="The file of runs. Only those that it lacks are trained.")
def routing(
    report: Report, recipe_file: Path, train_file: Path, held_out_file: Path, arms: tuple[str, ...], raw: Path
) -> None:
    """Train a recipe's objective in a cheap loop for answers of one token.

    An arm is an objective with changes, like default,seed=1,stale=32 or grpo,learner.learning_rate=2e-4.
    """
    for file in (recipe_file, train_file, held_out_file):
        if not file.exists():
            raise click.UsageError(f"{file} does not exist. configs/examples/README.md shows how to make it.")

    import torch

    from benchmarks.routing.loop import Run, Trial, train

    torch.set_num_threads(1)
    figures = []
    for arm in arms:
        recipe, keys = _parse(recipe_file, arm)
        try:
            trial = msgspec.convert(keys, Trial, strict=False)
        except msgspec.ValidationError as error:
            raise ConfigError(f"{arm}: {error}. Use a recipe's key, or {', '.join(Trial.__struct_fields__)}") from None
        data = f"{train_file.stem}, {held_out_file.stem}"
        settings = settings_of(recipe) | {"model": recipe.model.source.rpartition("/")[2].partition("@")[0]}
        saved = (run for run in read_lines(raw, Run) if (run.data, run.settings, run.trial) == (data, settings, trial))
        if (run := next(saved, None)) is None:
            raw.touch()
            run = Run(arm, data, settings, trial)
            train(recipe, run, read_lines(train_file, dict), read_lines(held_out_file, dict), report.say)
            add_line(raw, run)
        score = run.held_out[trial.steps]
        how = f"the greedy accuracy on {trial.rows} held-out rows after {trial.steps} steps"
        details = {"sampled": score.sampled, "cpu_s": run.cpu_s} | score.by_label
        figures.append(Figure(name=arm, value=score.greedy, unit="", how=how, details=details))
    report.finish(figures)


def _parse(recipe_file: Path, arm: str) -> tuple[Recipe, dict[str, Any]]:
    """Return the arm's recipe, and its other settings."""
    objective, *changes = arm.split(",")
    of_recipe = [change for change in changes if "." in change.partition("=")[0]]
    recipe = with_changes(tomlkit.parse(recipe_file.read_text()), of_recipe, recipe_file.name)
    others = (change.partition("=")[::2] for change in changes if change not in of_recipe)
    return recipe_for(recipe, objective), dict(others)
