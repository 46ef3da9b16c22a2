"""`bin/bench handovers`: whether changes of leader cost reward, in pairs of real runs with and without them.

Both runs of a pair have the same recipe, and two nodes. In one, the leader is killed at regular intervals and soon returns.
"""

import math
import time
from itertools import groupby
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

import click
import msgspec

from benchmarks.endurance.nodes import FOUNDER, FRIENDS, Nodes, prepare_homes
from benchmarks.endurance.stretch import DOWN_VERSIONS, POLL_S, STALLED_MINUTES
from benchmarks.endurance.study import PATH, step_rows
from benchmarks.harness.processes import Processes
from benchmarks.harness.report import Report, Say, add_line, benchmark, read_lines
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError, P2prlError
from p2prl.operations.consent import require_consent

NODES = (FOUNDER, FRIENDS[0])


class Run(msgspec.Struct, frozen=True):
    """`steps` has each metric by step. `terms` has the first step of each leader's term."""

    pair: int
    kills: list[int]
    terms: list[int]
    steps: dict[str, list[float | None]]

    def mean(self, metric: str) -> float:
        return fmean(value for value in self.steps[metric] if value is not None)


def train(nodes: Nodes, last_version: int, kill_every: int, say: Say) -> list[int]:
    """Return the versions at which the leader was killed. With a `kill_every` of 0, it never is."""
    kills: list[int] = []
    version = 0
    advanced_at = time.monotonic()
    nodes.start(FOUNDER)
    while True:
        time.sleep(POLL_S)
        statuses = nodes.statuses()
        head = max((status.training.step for status in statuses.values()), default=version)
        if head != version:
            version = head
            advanced_at = time.monotonic()
            say(f"version {version} of {last_version}")
        if time.monotonic() > advanced_at + 60 * STALLED_MINUTES:
            raise P2prlError(f"the swarm has stalled at version {version}")
        is_back = not kills or version >= min(last_version, kills[-1] + DOWN_VERSIONS)
        if is_back and any(status.swarm.invite for status in statuses.values()):
            for name in set(NODES) - nodes.running.keys():
                nodes.start(name)
        if len(statuses) < len(NODES) or not all(status.ready for status in statuses.values()):
            continue
        if all(status.training.step >= last_version for status in statuses.values()):
            return kills
        leader = next((name for name, status in statuses.items() if status.swarm.role == "leader"), "")
        if leader and 0 < kill_every * (len(kills) + 1) <= version < last_version:
            kills.append(version)
            nodes.kill(leader)


def measure(
    report: Report, recipe: str, folder: Path, pair: int, last_version: int, kill_every: int, delay: int
) -> Run:
    prepare_homes(folder, report.home)
    with Processes() as processes:
        nodes = Nodes(processes, folder, recipe, delay)
        kills = train(nodes, last_version, kill_every, report.say)
        for name in reversed(NODES):
            nodes.stop(name)
    steps = step_rows(folder / FOUNDER)
    by_term = groupby(zip(steps["step"], steps["term"], strict=True), key=lambda each: each[1])
    return Run(pair, kills, [int(next(of_term)[0] or 0) for _, of_term in by_term], steps)


def print_summary(runs: list[Run]) -> None:
    click.echo("| pair | kills | changes of leader | training reward | last held-out reward |")
    click.echo("|" + "---:|" * 5)
    for run in runs:
        held_out = [value for value in run.steps["eval_reward"] if value is not None]
        last = f"{held_out[-1]:.3f}" if held_out else ""
        click.echo(f"| {run.pair} | {len(run.kills)} | {len(run.terms) - 1} | {run.mean('reward'):.3f} | {last} |")
    calm = {run.pair: run.mean("reward") for run in runs if not run.kills}
    costs = [calm[run.pair] - run.mean("reward") for run in runs if run.kills and run.pair in calm]
    if len(costs) > 1:
        error = stdev(costs) / math.sqrt(len(costs))
        click.echo(f"The kills cost {fmean(costs):.3f} of the training reward, with a standard error of {error:.3f}.")


@benchmark
@click.argument("recipe")
@click.argument("folder", type=PATH)
@click.option("--pairs", default=3, show_default=True, type=click.IntRange(1), help="How many pairs of runs.")
@click.option("--kill-every", default=20, show_default=True, type=click.IntRange(1), help="Versions between two kills.")
@click.option("--delay", default=20, show_default=True, type=click.IntRange(0), help="The worker's delay, in versions.")
@click.option("--raw", type=PATH, help="Runs to reuse; new ones are added.")
@consent_option
def handovers(
    report: Report,
    recipe: str,
    folder: Path,
    pairs: int,
    kill_every: int,
    delay: int,
    raw: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE to its end in pairs of runs, with and without killing the leader. FOLDER keeps the homes."""
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    if not (last_version := chosen.learner.last_version) or chosen.learner.founder:
        raise ConfigError(f"{recipe} must be a recipe among friends, with --set learner.last_version=N")
    require_consent(report.home, chosen, recipe, trust_code, Terminal())
    runs = read_lines(raw, Run) if raw else []
    for pair in range(pairs):
        for interval in (kill_every, 0):
            if not any(run.pair == pair and bool(run.kills) == bool(interval) for run in runs):
                homes = folder / f"{pair}-{'killed' if interval else 'calm'}"
                runs.append(measure(report, recipe, homes, pair, last_version, interval, delay))
                if raw:
                    add_line(raw, runs[-1])
    if report.as_json:
        report.print_json({"runs": runs})
    else:
        print_summary(runs)
