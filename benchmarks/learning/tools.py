"""`bin/bench tools`: a learner and a worker, as real nodes, learn a task that can't be solved without its tool."""

import tempfile
import time
from pathlib import Path

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG
from benchmarks.harness.report import Report, benchmark
from benchmarks.learning.before_after import BeforeAfter, measure, store_and_print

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


class ToolRun(BeforeAfter, frozen=True):
    wall_s: float
    refused: dict[str, int]  # groups of the worker, by reason


@benchmark
@click.option("--versions", default=100, show_default=True, type=click.IntRange(1))
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
def tools(report: Report, versions: int, raw: Path | None) -> None:
    """Train a tiny model to look up values with a tool. The worker samples all episodes, and the learner hosts them."""
    with tempfile.TemporaryDirectory() as scratch:
        run = _run(Path(scratch), versions)
    store_and_print(report, run, raw)
    if not report.as_json:
        click.echo(
            f"{NUM_HELD_OUT} held-out tables; training took {run.wall_s:.0f} s; refused groups: {run.refused or 'none'}"
        )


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
    scores = measure(learner, versions, METRICS, limit=NUM_HELD_OUT)
    return ToolRun(**msgspec.structs.asdict(scores), wall_s=wall_s, refused=refused)
