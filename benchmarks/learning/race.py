"""`bin/bench race`: real nodes on the wall clock. A founder trains alone, and then with friends for a third of that time."""

import contextlib
import os
import signal
import tempfile
import time
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

import click
import msgspec
import psutil

import p2prl
from benchmarks.harness.homes import CONFIG, new_home
from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from benchmarks.learning.speed_up import time_to
from benchmarks.learning.speed_up_run import Point
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError
from p2prl.node.stored_versions import read_versions
from p2prl.operations.consent import require_consent
from p2prl.versions.chain.credit import groups_by_learner

TURN_S = 0.1  # for which one machine has the core
NUM_ROUNDS = 20  # of turns, after which new processes are looked for
TIME_RATIO = 3
NUM_PROMPTS = 24  # held out
METRICS = ("reward", "age_mean", "pool_size")


class Lap(msgspec.Struct, frozen=True):
    """Times are each machine's seconds on the core. They count from the first version, whose step the first point has."""

    held_out: list[Point]
    trained: dict[str, int]  # groups, by node
    metrics: dict[str, list[float]]  # by step
    groups_per_minute: float = 0.0  # this and the next two are from the second version on
    staleness: float = 0.0
    num_learners: float = 0.0  # of a step
    shown_speed_up: float | None = None  # by the status, at the end


class Race(msgspec.Struct, frozen=True):
    task: str
    num_machines: int
    alone: Lap
    together: Lap


@benchmark
@click.argument("recipe")
@click.option("--minutes", default=30.0, show_default=True, type=click.FloatRange(0.1), help="Of the founder alone.")
@click.option("--machines", default=4, show_default=True, type=click.IntRange(1, 16), help="With the founder's.")
@click.option("--points", default=4, show_default=True, type=click.IntRange(1), help="Evaluations of each side.")
@click.option("--samples", default=2, show_default=True, type=click.IntRange(1), help="For each held-out prompt.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="The race is added to this file.")
@click.option("--finished", is_flag=True, help="Only show the races that the file has.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw held-out reward against time into this image.")
@consent_option
def race(
    report: Report,
    recipe: str,
    minutes: float,
    machines: int,
    points: int,
    samples: int,
    raw: Path,
    finished: bool,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE with a founder's node alone, and with friends for a third of that time. It needs a quiet core.

    The machines take turns on that core, with all their processes, and a turn that a machine doesn't use is lost. Only a
    machine's own turns count as its time. Friends don't agree to the reward code. Versions are evaluated after the race.
    """
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    if not finished:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        together = _lap(report, recipe, 60 * minutes / TIME_RATIO, machines, points, samples)
        alone = _lap(report, recipe, 60 * minutes, 1, points, samples)
        add_line(raw, Race(chosen.name, machines, alone, together))
    races = [each for each in read_lines(raw, Race) if (each.task, each.num_machines) == (chosen.name, machines)]
    if not races:
        raise ConfigError(f"{raw} has no race of {chosen.name}; leave out --finished")
    if plot:
        _draw(races, plot)
    if report.as_json:
        report.print_json({"races": races})
        return
    for each in races:
        click.echo(_text(each))


def _lap(report: Report, recipe: str, seconds: float, machines: int, num_points: int, samples: int) -> Lap:
    report.home.create()
    with tempfile.TemporaryDirectory() as scratch:
        with contextlib.ExitStack() as stack:
            with _on_core(min(os.sched_getaffinity(0))):
                home = new_home(Path(scratch) / "founder", report.home)
                founder = stack.enter_context(p2prl.start(recipe, home=home, trust_code=True, config=CONFIG))
                nodes = {"founder": founder}
                for name in (f"friend{number}" for number in range(1, machines)):
                    home = new_home(Path(scratch) / name, report.home)
                    nodes[name] = stack.enter_context(p2prl.start(founder.invite(), home=home, config=CONFIG))
            steps = {0.0: founder.wait_for_version(1, progress=False).training.step}
            began_at = time.time()
            for number in range(1, num_points + 1):
                _take_turns([node.pid for node in nodes.values()], began_at + machines * seconds * number / num_points)
                step = steps[round((time.time() - began_at) / machines, 1)] = founder.status().training.step
                report.say(f"{machines} machine(s): version {step}")
            shown = founder.status().training.speed_up
            trained = {name: node.status().given.trained for name, node in nodes.items()}
        rows = [row for row in founder.metrics() if row["step"] > 0]
        made = [
            each
            for each in read_versions(founder.home).history()
            if steps[0.0] < each.version.step <= max(steps.values())
        ]
        held_out = [
            Point(step, time_s, round(founder.evaluate(step, samples=samples, limit=NUM_PROMPTS).reward, 4))
            for time_s, step in steps.items()
        ]
    lap = Lap(held_out, trained, {name: [round(row.get(name, 0.0), 2) for row in rows] for name in METRICS})
    if len(made) < 2:
        return lap
    first, *timed = made
    minutes = (timed[-1].published_at - first.published_at) / machines / 60
    return msgspec.structs.replace(
        lap,
        groups_per_minute=sum(len(each.group_ids) for each in timed) / minutes,
        staleness=fmean(each.metrics["age_mean"] for each in timed),
        num_learners=fmean(len(groups_by_learner(each)) for each in timed),
        shown_speed_up=shown,
    )


@contextlib.contextmanager
def _on_core(core: int) -> Iterator[None]:
    """Processes that start within the block stay on this core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


def _take_turns(daemons: Sequence[int], until: float) -> None:
    """Let one daemon after the other run with its descendants, until a unix time."""
    while time.time() < until:
        machines = [[daemon, *daemon.children(recursive=True)] for daemon in map(psutil.Process, daemons)]
        everyone = [process for machine in machines for process in machine]
        try:
            _send(everyone, signal.SIGSTOP)
            for machine in machines * NUM_ROUNDS:
                _send(machine, signal.SIGCONT)
                time.sleep(TURN_S)
                _send(machine, signal.SIGSTOP)
        finally:
            _send(everyone, signal.SIGCONT)


def _send(processes: Sequence[psutil.Process], number: int) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.send_signal(number)


def _text(race: Race) -> str:
    alone = race.alone.held_out[-1]
    together = race.together.held_out[-1]
    reached_s = time_to(race.together.held_out, alone.reward)
    outcome = f"reach that after {reached_s / 60:.1f}" if reached_s else "don't reach that"
    pace = ""
    if race.alone.groups_per_minute:
        lap = race.together
        pace = (
            f". They train on {lap.groups_per_minute / race.alone.groups_per_minute:.2f} times as many groups a minute, "
            f"with {lap.num_learners:.1f} learners a step and at a staleness of {lap.staleness:.1f}"
        )
    return (
        f"alone: {alone.reward:.3f} after {alone.time_s / 60:.1f} minutes and {alone.step} versions; friends {outcome}, "
        f"and have {together.reward:.3f} after {together.time_s / 60:.1f} minutes and {together.step} versions{pace}"
    )


def _draw(races: list[Race], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.2), layout="constrained")
    axes = figure.subplots()
    for number, each in enumerate(races):
        sides = (
            (each.together, f"{each.num_machines} machines", "C0"),
            (each.alone, "alone", "C1"),
        )
        for lap, label, colour in sides:
            minutes = [point.time_s / 60 for point in lap.held_out]
            rewards = [point.reward for point in lap.held_out]
            axes.plot(minutes, rewards, marker="o", color=colour, label=None if number else label)
    axes.set(xlabel="minutes", ylabel="held-out reward")
    axes.grid(alpha=0.3)
    axes.legend(frameon=False, loc="lower right")
    figure.savefig(path, dpi=110)
