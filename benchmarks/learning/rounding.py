"""`bin/bench rounding`: what random residuals of the master weights do to learning and to the size of deltas."""

import asyncio
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import msgspec

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Report, Say, add_line, benchmark, read_lines
from benchmarks.staleness.off_policy_run import recipe_for
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.operations.consent import require_consent

STARTS = {1: "on the grid", 2: "random residuals"}  # by the trainer's revision


class Run(msgspec.Struct):
    task: str
    revision: int
    learning_rate: float
    seed: int
    held_out: dict[int, float] = {}  # by step: at the start, at the restart and at the end
    delta_shares: list[float] = []  # of the weights' size, by step


@benchmark
@click.argument("recipe")
@click.option("--rate", default=1e-5, show_default=True, type=click.FloatRange(0, min_open=True))
@click.option("--seed", default=0, show_default=True, type=click.IntRange(0))
@click.option("--steps", default=12, show_default=True, type=click.IntRange(1), help="Before and after the restart.")
@click.option("--prompts", default=24, show_default=True, type=click.IntRange(1), help="Each gets a group of samples.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="New runs are added to this file.")
@click.option("--finished", is_flag=True, help="Only show the runs that the file has.")
@consent_option
def rounding(
    report: Report,
    recipe: str,
    rate: float,
    seed: int,
    steps: int,
    prompts: int,
    raw: Path,
    finished: bool,
    trust_code: Any,
) -> None:
    """Train RECIPE with and without random residuals. Half-way, the trainer restarts without a checkpoint."""
    chosen = recipes.find(recipe, (report.home.recipes,))[0]

    async def run_both() -> None:
        async with Lockstep(chosen, report.home, report.say) as node:
            base_reward = await _reward(node, prompts)
            for revision in STARTS:
                run = Run(chosen.name, revision, rate, seed, {0: base_reward})
                await _train(node, run, steps, prompts, report.say)
                add_line(raw, run)

    if not finished:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        raw.touch()  # an error must come before the training
        asyncio.run(run_both())
    runs = [run for run in read_lines(raw, Run) if run.task == chosen.name]
    if report.as_json:
        report.print_json({"runs": runs})
        return
    for run in runs:
        curve = ", ".join(f"{step}: {reward:.3f}" for step, reward in run.held_out.items())
        deltas = f"a delta is {fmean(run.delta_shares):.2%} of the weights' size"
        click.echo(f"{STARTS[run.revision]}, rate {run.learning_rate:g}, seed {run.seed}: {curve}; {deltas}")


async def _train(node: Lockstep, run: Run, num_steps: int, num_prompts: int, say: Say) -> None:
    recipe = recipe_for(node.recipe, f"default:learning_rate={run.learning_rate}")
    await node.start_trainer(recipe.model_copy(update={"revision": run.revision}))
    size = recipe.learner.groups_per_step
    for step in range(1, 2 * num_steps + 1):
        metrics = await node.train(await node.generate(range(step * size, (step + 1) * size), run.seed))
        await node.load()
        run.delta_shares.append(round(metrics["delta_bytes"] / Path(node.head.path).stat().st_size, 5))
        say(f"{STARTS[run.revision]}, step {step}: training reward {metrics['reward_mean']:.3f}")
        if step % num_steps == 0:
            run.held_out[step] = await _reward(node, num_prompts)
        if step == num_steps:
            await node.restart_trainer()


async def _reward(node: Lockstep, num_prompts: int) -> float:
    groups = await node.held_out(num_prompts, node.recipe.sampling.group_size)
    return round(fmean(each.reward for group in groups for each in group.answers), 4)
