"""`bin/bench race`: real nodes on the wall clock. A founder trains alone, and then with friends for a third of that time."""

import contextlib
import os
import signal
import tempfile
import threading
import time
from collections.abc import Iterator
from pathlib import Path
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
from p2prl.operations.consent import require_consent

SLICE_S = 0.05  # for which the founder runs between two stops
TIME_RATIO = 3
METRICS = ("reward", "age_mean", "pool_size")


class Lap(msgspec.Struct, frozen=True):
    """Times count from the first version, whose step the first point has."""

    held_out: list[Point]
    trained: dict[str, int]  # groups, by node
    metrics: dict[str, list[float]]  # by step


class Race(msgspec.Struct, frozen=True):
    task: str
    num_machines: int
    alone: Lap
    together: Lap


@benchmark
@click.argument("recipe")
@click.option("--minutes", default=30.0, show_default=True, type=click.FloatRange(0.1), help="Of the founder alone.")
@click.option(
    "--machines", default=4, show_default=True, type=click.IntRange(1, 16), help="That the friends are worth."
)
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
    """Train RECIPE with a founder's node alone, and with friends for a third of that time. It needs two quiet cores.

    One worker with a whole core stands for the friends. All of the founder's processes share a part of the other core,
    one over MACHINES, since they are stopped for the rest of the time. Versions are evaluated after the race.
    """
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    if not finished:
        if len(os.sched_getaffinity(0)) < 2:
            raise ConfigError("the race needs two cores, one for each side")
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        together = _lap(report, recipe, 60 * minutes / TIME_RATIO, machines, points, samples, has_friends=True)
        alone = _lap(report, recipe, 60 * minutes, machines, points, samples, has_friends=False)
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


def _lap(
    report: Report, recipe: str, seconds: float, machines: int, num_points: int, samples: int, *, has_friends: bool
) -> Lap:
    report.home.create()
    cores = sorted(os.sched_getaffinity(0))
    with tempfile.TemporaryDirectory() as scratch:
        home = new_home(Path(scratch) / "founder", report.home)
        with contextlib.ExitStack() as stack:
            with _on_core(cores[0]):
                founder = stack.enter_context(p2prl.start(recipe, home=home, trust_code=True, config=CONFIG))
            nodes = {"founder": founder}
            if has_friends:
                friend_home = new_home(Path(scratch) / "friend", report.home)
                with _on_core(cores[1]):
                    friend = p2prl.start(founder.invite(), home=friend_home, config=CONFIG | {"node.role": "rollout"})
                nodes["friend"] = stack.enter_context(friend)
            steps = {0.0: founder.wait_for_version(1, progress=False).training.step}
            began = time.monotonic()
            for number in range(1, num_points + 1):
                with _throttled(founder.pid, 1 / machines):  # a stopped node would refuse to give its status
                    time.sleep(max(0.0, began + seconds * number / num_points - time.monotonic()))
                step = steps[round(time.monotonic() - began, 1)] = founder.status().training.step
                report.say(f"{'with friends' if has_friends else 'alone'}: version {step}")
            trained = {name: node.status().given.trained for name, node in nodes.items()}
        rows = [row for row in founder.metrics() if row["step"] > 0]
        held_out = [
            Point(step, time_s, round(founder.evaluate(step, samples=samples).reward, 4))
            for time_s, step in steps.items()
        ]
    return Lap(held_out, trained, {name: [round(row.get(name, 0.0), 2) for row in rows] for name in METRICS})


@contextlib.contextmanager
def _on_core(core: int) -> Iterator[None]:
    """Processes that start within the block stay on this core."""
    before = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {core})
    try:
        yield
    finally:
        os.sched_setaffinity(0, before)


@contextlib.contextmanager
def _throttled(pid: int, share: float) -> Iterator[None]:
    """Let a process and its descendants run only for a share of the time."""
    is_over = threading.Event()
    daemon = psutil.Process(pid)

    def send(processes: list[psutil.Process], number: int) -> None:
        for process in processes:
            with contextlib.suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    def throttle() -> None:
        while not is_over.is_set() and daemon.is_running():
            processes = [daemon, *daemon.children(recursive=True)]
            for _ in range(10):
                send(processes, signal.SIGSTOP)
                time.sleep(SLICE_S * (1 / share - 1))
                send(processes, signal.SIGCONT)
                time.sleep(SLICE_S)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


def _text(race: Race) -> str:
    alone = race.alone.held_out[-1]
    together = race.together.held_out[-1]
    reached_s = time_to(race.together.held_out, alone.reward)
    outcome = f"reach that after {reached_s / 60:.1f}" if reached_s else "don't reach that"
    return (
        f"alone: {alone.reward:.3f} after {alone.time_s / 60:.0f} minutes and {alone.step} versions; friends {outcome}, "
        f"and have {together.reward:.3f} after {together.time_s / 60:.0f} minutes and {together.step} versions"
    )


def _draw(races: list[Race], path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.2), layout="constrained")
    axes = figure.subplots()
    for number, each in enumerate(races):
        sides = (
            (each.together, f"with {each.num_machines} machines' worth of friends", "C0"),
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
