"""`bin/bench long-run`: whether training stays healthy over thousands of versions.

A node's engine, reward code and trainer work in turn, as if workers supplied all that the recipe can use. Weights, optimiser
and metrics are saved as the run goes, and the same command continues it.
"""

import asyncio
import shutil
from collections import deque
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import msgspec

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.recipes import with_changes
from benchmarks.harness.report import Report, add_line, benchmark
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError
from p2prl.groups.rewards import gives_gradient
from p2prl.operations.consent import require_consent
from p2prl.operations.document import editable_copy
from p2prl.recipe import Recipe
from p2prl.records import Group

PANELS = {
    "reward": "reward",
    "entropy": "entropy",
    "grad_norm": "gradient norm",
    "length": "tokens of a completion",
    "clipped": "share of gradients clipped",
    "no_signal": "share of groups without signal",
}
NUM_POINTS = 100  # of each curve in the result
NUM_ROWS = 10  # of its table


class Run(msgspec.Struct):
    """A step without a gradient has None for what it does not measure."""

    recipe: str
    swarm: str
    changes: tuple[str, ...]
    seed: int
    staleness: int
    cpu_s: float = 0.0
    held_out: dict[int, float] = {}
    steps: list[int] = []
    metrics: dict[str, list[float | None]] = {}


@benchmark
@click.argument("recipe")
@click.option("--versions", default=1000, show_default=True, type=click.IntRange(1))
@click.option("--set", "changes", multiple=True, metavar="KEY=VALUE", help="Change the recipe. May be repeated.")
@click.option("--staleness", default=1, show_default=True, type=click.IntRange(0), help="Of every batch, in versions.")
@click.option("--seed", default=0, show_default=True)
@click.option(
    "--every", default=100, show_default=True, type=click.IntRange(1), help="Versions between evaluations and saves."
)
@click.option("--prompts", default=128, show_default=True, type=click.IntRange(1), help="Held-out prompts to evaluate.")
@click.option("--folder", type=click.Path(path_type=Path), required=True, help="Where the progress is saved.")
@click.option("--raw", type=click.Path(path_type=Path), help="Add the result to this file.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw the curves into this image.")
@consent_option
def long_run(
    report: Report,
    recipe: str,
    versions: int,
    changes: tuple[str, ...],
    staleness: int,
    seed: int,
    every: int,
    prompts: int,
    folder: Path,
    raw: Path | None,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE for many versions, and show reward, entropy, gradient norm and length over the run.

    A shipped starter gets the current defaults, as with `p2prl recipe new`.
    """
    chosen = _recipe(report, recipe, changes)
    run = Run(chosen.name, chosen.swarm_id.hex(), changes, seed, staleness)
    if saved := _newest_save(folder):
        before = msgspec.json.decode((saved / "run.json").read_bytes(), type=Run)
        if (before.swarm, before.seed, before.staleness) != (run.swarm, seed, staleness):
            raise ConfigError(f"{folder} has a run with another recipe, seed or staleness; choose another folder")
        run = before
    if len(run.steps) < versions:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        asyncio.run(_train(report, chosen, run, folder, range(len(run.steps) + 1, versions + 1), every, prompts))
    result = _in_blocks(run, NUM_POINTS)
    if raw:
        add_line(raw, result)
    if plot:
        _plot(result, plot)
    if report.as_json:
        report.print_json(result)
    else:
        _print_table(_in_blocks(run, NUM_ROWS))


def _recipe(report: Report, name: str, changes: Sequence[str]) -> Recipe:
    _, document = editable_copy(recipes.find(name, (report.home.recipes,)))
    return with_changes(document, changes, name)


def _newest_save(folder: Path) -> Path | None:
    return max(folder.glob("[0-9]*"), key=lambda path: int(path.name), default=None)


async def _train(
    report: Report, recipe: Recipe, run: Run, folder: Path, steps: range, every: int, prompts: int
) -> None:
    async with Lockstep(recipe, report.home, report.say) as node:

        async def evaluate(step: int) -> None:
            groups = await node.held_out(prompts, 1)
            run.held_out[step] = round(fmean(group.answers[0].reward for group in groups), 4)
            report.say(f"version {step}: held-out reward {run.held_out[step]:.3f}")

        await node.start_trainer(recipe)
        if saved := _newest_save(folder):
            await node.restore(saved)
        else:
            await evaluate(0)
        num_groups = recipe.learner.groups_per_step * recipe.learner.max_screening
        sampled = deque[list[Group]]()
        for step in steps:
            while len(sampled) <= run.staleness:
                first = (step + len(sampled)) * num_groups
                sampled.append(
                    await node.generate(range(first, first + num_groups), run.seed, recipe.sampling.group_size)
                )
            for name, value in (await _step(node, sampled.popleft())).items():
                run.metrics.setdefault(name, []).append(value)
            run.steps.append(step)
            await node.load()
            if step % every == 0 or step == steps[-1]:
                run.cpu_s += node.cpu_s.total()
                node.cpu_s.clear()
                await evaluate(step)
                await _save(node, run, folder)


async def _step(node: Lockstep, groups: Sequence[Group]) -> dict[str, float | None]:
    """Screen and select as a leader does, and train. Reward, length and signal are of all that was sampled."""
    recipe = node.recipe
    step = node.planned_step(groups)
    ranked = sorted(groups, key=lambda group: not gives_gradient(group, step, node.equal_rewards))
    metrics = await node.train(ranked[: recipe.learner.groups_per_step], publishes=False)
    trajectories = [trajectory for group in groups for trajectory in group.trajectories]
    has_gradient = bool(metrics["grad_norm"])
    return {
        "reward": fmean(trajectory.reward for trajectory in trajectories),
        "entropy": metrics["entropy"] if has_gradient else None,
        "grad_norm": metrics["grad_norm"] if has_gradient else None,
        "length": fmean(len(trajectory.completion.token_ids) for trajectory in trajectories),
        "clipped": float(metrics["grad_multiplier"] < 1) if has_gradient else None,
        "no_signal": fmean(not group.has_advantage for group in groups),
    }


async def _save(node: Lockstep, run: Run, folder: Path) -> None:
    """Replace the last save, so that an interruption leaves one that is whole."""
    before = _newest_save(folder)
    staged = folder / "staged"
    shutil.rmtree(staged, ignore_errors=True)
    staged.mkdir(parents=True)
    await node.save(staged)
    (staged / "run.json").write_bytes(msgspec.json.encode(run))
    staged.rename(folder / str(run.steps[-1]))
    if before:
        shutil.rmtree(before)


def _in_blocks(run: Run, num_blocks: int) -> Run:
    """Return the run with the means of blocks of steps, each under its last step."""
    size = -(-len(run.steps) // num_blocks)
    blocks = [slice(first, first + size) for first in range(0, len(run.steps), size)]

    def mean(values: Sequence[float | None]) -> float | None:
        measured = [value for value in values if value is not None]
        return float(f"{fmean(measured):.4g}") if measured else None

    metrics = {name: [mean(values[block]) for block in blocks] for name, values in run.metrics.items()}
    steps = [run.steps[block][-1] for block in blocks]
    return msgspec.structs.replace(run, steps=steps, metrics=metrics, cpu_s=round(run.cpu_s))


def _print_table(run: Run) -> None:
    click.echo("".join(f"{name:>11}" for name in ("version", "held_out", *PANELS)))
    for row, step in enumerate(run.steps):
        values = (run.held_out.get(step), *(run.metrics[name][row] for name in PANELS))
        click.echo(f"{step:>11}" + "".join(f"{'-':>11}" if value is None else f"{value:>11.3g}" for value in values))
    click.echo(f"{run.cpu_s / 60:.1f} CPU minutes")


def _plot(run: Run, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 5), layout="constrained")
    figure.suptitle(" ".join((run.recipe, *run.changes)))
    for axes, (name, title) in zip(figure.subplots(2, 3, sharex=True).flat, PANELS.items(), strict=True):
        axes.plot(
            run.steps, [float("nan") if value is None else value for value in run.metrics[name]], label="training"
        )
        axes.set(title=title, xlabel="version")
        if name == "reward":
            axes.plot(list(run.held_out), list(run.held_out.values()), ".", label="held-out")
            axes.legend(frameon=False)
        else:
            axes.set_ylim(0, 1.05 if title.startswith("share") else None)
    figure.savefig(path, dpi=100)
