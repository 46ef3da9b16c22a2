"""`bin/bench real-model`: how far a swarm of two real nodes trains a real model.

In: a recipe, a number of runs. Out: a JSON line for each run; a table. Runs that the file has are not made again.

The nodes evaluate nothing. Versions are kept as they appear and evaluated afterwards, as `trl_run` evaluates TRL's.
"""

import math
import os
import shutil
import tempfile
import time
from pathlib import Path
from statistics import fmean, stdev

import click
import msgspec
import psutil
import tomlkit

from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from benchmarks.staleness.staleness import TASKS
from p2prl.api.client import Daemon
from p2prl.cli.demo.nodes import DemoNodes
from p2prl.errors import P2prlError
from p2prl.recipe import Recipe, find
from p2prl.records import Version
from p2prl.telemetry.status import StepRow

EVERY = 10  # versions between evaluations
POLL_S, STALLED_S = 1.0, 1200.0
METRICS = ("reward_mean", "entropy", "completion_length", "age_mean", "lr", "equal_reward_groups", "answers")


class RealRun(msgspec.Struct, frozen=True):
    """`rewards`: by version, of each distinct held-out prompt. `cpu_s`: of all processes, for one version."""

    trainer: str
    swarm: str  # id of the recipe
    seed: int
    rewards: dict[int, list[float]]
    cpu_s: float
    steps: dict[str, list[float]] = {}


@benchmark
@click.option("--recipe", default="smollm2-chain-sum", show_default=True)
@click.option("--runs", default=3, show_default=True, help="With 0, only show the finished ones.")
@click.option("--versions", default=30, show_default=True, type=click.IntRange(1, 1000))
@click.option("--bfloat16", is_flag=True, help="Engines and learner compute in bfloat16: faster where the CPU has it.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="Runs to reuse; new ones are added.")
def real_model(report: Report, recipe: str, runs: int, versions: int, bfloat16: bool, raw: Path) -> None:
    """Held-out rewards of a swarm of two nodes on this machine, beside TRL's in the same file."""
    chosen, text = find(recipe, (TASKS,))
    text = _for_study(text, bfloat16)
    if bfloat16:
        os.environ["P2PRL_ROLLOUT__DTYPE"] = "bfloat16"
    done = {(run.trainer, run.swarm, run.seed, max(run.rewards)) for run in read_lines(raw, RealRun)}
    for seed in range(runs):
        if ("p2prl", chosen.swarm_id.hex(), seed, versions) not in done:
            with tempfile.TemporaryDirectory() as scratch:
                cpu_s, steps = _train(report, text, seed, versions, Path(scratch))
                rewards = evaluate(chosen, report.home.models, Path(scratch))
            add_line(raw, RealRun("p2prl", chosen.swarm_id.hex(), seed, rewards, cpu_s, steps))
    if report.as_json:
        report.print_json({"runs": read_lines(raw, RealRun)})
        return
    for run in read_lines(raw, RealRun):
        curve = ", ".join(f"{step}: {fmean(each):.3f}" for step, each in run.rewards.items())
        below = "{:.3f} +- {:.3f} below its best".format(*fall(run.rewards))
        click.echo(
            f"{run.trainer}, {run.swarm[:8]}, seed {run.seed}: {curve}; {below}; {run.cpu_s:.1f} CPU s a version"
        )


def fall(rewards: dict[int, list[float]]) -> tuple[float, float]:
    """Return by how much the last version is below the best one, and the standard error, paired by prompt."""
    gaps = [best - last for best, last in zip(max(rewards.values(), key=fmean), rewards[max(rewards)], strict=True)]
    return fmean(gaps), stdev(gaps) / math.sqrt(len(gaps))


def evaluate(recipe: Recipe, cache: Path, kept: Path) -> dict[int, list[float]]:
    """Return the rewards of version 0 and of the state files in `kept`, which are named by their step."""
    from benchmarks.harness.sampler import Sampler
    from p2prl.models.load import prepare

    sampler, found = Sampler(recipe, cache), {}
    base = prepare(recipe.model.source, cache, lambda _: None).weights
    for step, path in sorted([(0, base), *((int(path.name), path) for path in kept.glob("[0-9]*"))]):
        sampler.load(path, Version(1, step, bytes(32)))
        found[step] = sampler.distinct_rewards()
    return found


def _for_study(text: str, bfloat16: bool) -> str:
    """Return the recipe without evaluations, and with full steps however busy the machine is."""
    document = tomlkit.parse(text)
    document["eval"] = {"prompts": 0}
    document.setdefault("learner", {})["longest_wait_s"] = 3600.0
    if bfloat16:
        document.setdefault("learner", {})["compute"] = "bfloat16"
    return tomlkit.dumps(document)


def _train(report: Report, text: str, seed: int, versions: int, kept: Path) -> tuple[float, dict[str, list[float]]]:
    """Run the swarm; return its CPU seconds a version, its start included, and the metrics of its steps."""
    swarm, step, moved_at = DemoNodes(2, text, seed), 0, time.monotonic()
    try:
        report.home.models.mkdir(parents=True, exist_ok=True)
        for node in swarm.nodes:
            node.home.cache.mkdir(mode=0o700, parents=True)
            node.home.models.symlink_to(report.home.models)
        swarm.start()
        first = swarm.nodes[0]
        while step < versions:
            time.sleep(POLL_S)
            swarm.poll()
            if first.status.policy.step > step:
                before, step, moved_at = step, first.status.policy.step, time.monotonic()
                version = first.status.policy.version
                report.say(f"seed {seed}, version {version}: training reward {first.status.training.reward_mean}")
                if step // EVERY > before // EVERY or step >= versions:
                    pattern = f"states/*/??/{version.rpartition('.')[2]}*"
                    shutil.copy(next(first.home.weights.glob(pattern)), kept / str(step))
            elif time.monotonic() - moved_at > STALLED_S:
                raise P2prlError(f"the swarm makes no version after {step}:\n{first.log_tail}")
        cpu_s = sum(sum(child.cpu_times()[:4]) for child in psutil.Process().children(recursive=True))
        rows = Daemon.find(first.home).read("/api/v1/steps", list[StepRow], limit=versions)
    finally:
        swarm.close()
    rows.sort(key=lambda row: row.step)
    steps = {name: [float(f"{row.metrics[name]:.4g}") for row in rows] for name in METRICS}
    return cpu_s / step, steps | {"term": [float(row.term) for row in rows]}
