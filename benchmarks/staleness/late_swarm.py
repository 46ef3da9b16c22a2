"""`bin/bench late-swarm`: three real nodes train a recipe, one of them many versions behind, and the export is scored."""

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG, new_home
from benchmarks.harness.report import Report, add_line, benchmark
from benchmarks.staleness.off_policy_run import settings_of
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.operations.consent import require_consent
from p2prl.operations.runs.evaluate import EvaluationRequest, evaluate

METRICS = ("reward", "age_mean", "age_generation", "age_transfer", "age_waiting", "completion_length", "entropy")


class SwarmRun(msgspec.Struct, frozen=True):
    task: str
    settings: dict[str, Any]
    behind: int
    reward: float  # of the export's greedy completions, on the whole test set
    standard_error: float
    trained: dict[str, int]  # groups, by node
    metrics: dict[str, list[float]]  # by step


@benchmark
@click.argument("recipe")
@click.option("--versions", default=30, show_default=True, type=click.IntRange(1))
@click.option("--behind", default=20, show_default=True, type=click.IntRange(0), help="The late worker's delay.")
@click.option("--raw", type=click.Path(path_type=Path), help="Add the run to this file.")
@consent_option
def late_swarm(report: Report, recipe: str, versions: int, behind: int, raw: Path | None, trust_code: Any) -> None:
    """Train RECIPE with a learner, a worker and a late worker on this machine, and score the exported model."""
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    require_consent(report.home, chosen, recipe, trust_code, Terminal())
    report.home.create()
    with tempfile.TemporaryDirectory() as scratch:
        homes = {name: new_home(Path(scratch) / name, report.home) for name in ("learner", "worker", "late")}
        with (
            p2prl.start(recipe, home=homes["learner"], trust_code=True, config=CONFIG) as learner,
            _worker(homes["worker"], learner.invite(), 0),
            _worker(homes["late"], learner.invite(), behind),
        ):
            learner.wait_for_version(versions)
            trained = {name: p2prl.attach(home).status().given.trained for name, home in homes.items()}
        steps = [row for row in learner.metrics() if 0 < row["step"] <= versions]
        folder = Path(scratch) / "export"
        learner.export(folder, version=versions)
        request = EvaluationRequest(recipe=recipe, model=folder, is_greedy=True, trust_code=trust_code)
        score = evaluate(report.home, request, Terminal())
    metrics = {name: [round(row.get(name, 0.0), 3) for row in steps] for name in METRICS}
    run = SwarmRun(chosen.name, settings_of(chosen), behind, score.reward, score.standard_error, trained, metrics)
    if raw:
        add_line(raw, run)
    if report.as_json:
        report.print_json(run)
        return
    click.echo(f"held-out reward {score.reward:.3f} +- {score.standard_error:.3f} on {score.num_prompts} prompts")
    click.echo(f"mean staleness {fmean(metrics['age_mean']):.1f}; groups trained on: {trained}")


@contextmanager
def _worker(home: Path, invite: str, behind: int) -> Iterator[None]:
    command = [sys.executable, "-m", "benchmarks.staleness.late_worker", str(behind), "--home", str(home)]
    command += ["run", invite, "--role", "rollout", "--yes", *(f"--set={key}={value}" for key, value in CONFIG.items())]
    with (
        (home / "output.log").open("wb") as log,
        subprocess.Popen(
            command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, cwd=Path(__file__).parents[2]
        ) as node,
    ):
        try:
            yield
        finally:
            node.kill()  # a late worker would wait for versions that never come
