"""`bin/bench tools`: a learner and a worker, as real nodes, learn a task that can't be solved without its tool."""

import tempfile
import time
from pathlib import Path

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG
from benchmarks.harness.report import Report, add_line, benchmark

TASK = Path(__file__).parents[1] / "tasks" / "lookup.py"
SETTINGS = {
    "sampling.max_new_tokens": 12,
    "sampling.draws": "dictated",
    "environment.max_turns": 3,
    "environment.max_given_tokens": 128,
    "learner.groups_per_step": 16,
    "learner.max_in_flight": 8,
    "learner.learning_rate": 1e-3,
    "learner.compute": "float32",
}
NUM_HELD_OUT = 256
METRICS = ("reward", "episode_turns", "tool_calls", "tool_failures", "age_mean")


class ToolRun(msgspec.Struct, frozen=True):
    versions: int
    before: tuple[float, float]  # the held-out reward of sampled episodes, and its standard error
    after: tuple[float, float]
    wall_s: float
    refused: dict[str, int]  # groups of the worker, by reason
    metrics: dict[str, list[float]]  # by step


@benchmark
@click.option("--versions", default=100, show_default=True, type=click.IntRange(1))
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
def tools(report: Report, versions: int, raw: Path | None) -> None:
    """Train a tiny model to look up values with a tool. The worker samples all episodes, and the learner hosts them."""
    with tempfile.TemporaryDirectory() as scratch:
        run = _run(Path(scratch), versions)
    if raw:
        add_line(raw, run)
    if report.as_json:
        report.print_json(run)
        return
    for version, (reward, error) in ((0, run.before), (versions, run.after)):
        click.echo(f"version {version}: held-out reward {reward:.3f} +- {error:.3f} on {NUM_HELD_OUT} tables")
    click.echo(f"training took {run.wall_s:.0f} s; refused groups: {run.refused or 'none'}")


def _run(folder: Path, versions: int) -> ToolRun:
    from benchmarks.learning.tool_model import write_model

    click.echo("Teaching the model the format of a call.", err=True)
    recipe = p2prl.make_recipe(
        "lookup",
        model=write_model(folder / "model"),
        rewards=TASK,
        environment_factory=TASK,
        settings=SETTINGS | {"learner.last_version": versions},
        folder=folder,
        home=folder / "learner",
    )
    with (
        p2prl.start(
            recipe, home=folder / "learner", trust_code=True, config=CONFIG | {"node.role": "learner"}
        ) as learner,
        p2prl.start(learner.invite(), home=folder / "worker", trust_code=False, config=CONFIG) as worker,
    ):
        began_at = time.monotonic()
        learner.wait_for_version(versions)
        wall_s = time.monotonic() - began_at
        refused = dict(worker.status().given.refused)
    before, after = (learner.evaluate(version, limit=NUM_HELD_OUT) for version in (0, versions))
    steps = [row for row in learner.metrics() if row["step"]]
    return ToolRun(
        versions=versions,
        before=(before.reward, before.standard_error),
        after=(after.reward, after.standard_error),
        wall_s=wall_s,
        refused=refused,
        metrics={name: [round(row.get(name, 0.0), 3) for row in steps] for name in METRICS},
    )
