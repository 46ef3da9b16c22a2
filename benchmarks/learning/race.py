"""`bin/bench race`: real nodes on the wall clock. A founder trains alone, and then with friends."""

import contextlib
import math
import os
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean
from typing import Any, NamedTuple

import click
import msgspec

import p2prl
from benchmarks.harness.homes import CONFIG, new_home
from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from benchmarks.harness.turns import on_core, taking_turns
from benchmarks.learning.speed_up import time_to
from benchmarks.learning.speed_up_run import Point, smoothed_rewards
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError, P2prlError
from p2prl.node.storage.stored_versions import read_versions
from p2prl.operations.consent import require_consent
from p2prl.records import Manifest
from p2prl.runtime.paths import Home
from p2prl.versions.chain.credit import groups_by_learner

POLL_S = 3.0  # of a machine's time
MAX_START_S = 1800.0  # until the first version
TIME_RATIO = 3


class Lap(msgspec.Struct, frozen=True):
    """Times are each machine's seconds on the core. They count from the first version, and so omit the start."""

    held_out: list[Point]
    trained: dict[str, int]  # groups, by node
    metrics: dict[str, list[float]]  # by step
    groups_per_minute: float = 0.0  # this and the next two are from the second version on
    staleness: float = 0.0
    num_learners: float = 0.0  # of a step
    shown_speed_up: float | None = None  # by the status, at the end
    version_s: list[float] = []

    @property
    def curve(self) -> list[Point]:
        """The smoothed training reward, or the held-out one if the times of the versions were not recorded."""
        if not self.version_s:
            return self.held_out
        by_step = (self.metrics[name] for name in ("reward", "batch", "age_mean"))
        return [Point(0, 0.0, self.metrics["reward"][0]), *smoothed_rewards(self.version_s, *by_step)]

    def time_to(self, reward: float) -> float | None:
        """Return when the curve reached a reward. One lucky first batch does not count."""
        curve = self.curve
        if len(curve) > 1 and min(curve[0].reward, curve[1].reward) >= reward:
            return 0.0
        return time_to(curve, reward)


class LapSettings(NamedTuple):
    seconds: float  # at most
    target: float  # the smoothed training reward at which a lap ends
    num_points: int
    num_prompts: int
    num_samples: int


class Race(msgspec.Struct, frozen=True):
    task: str
    num_machines: int
    alone: Lap
    together: Lap
    rival: str = ""  # the name of the lone machine's recipe, if it had its own


@benchmark
@click.argument("recipe")
@click.option("--minutes", default=30.0, show_default=True, type=click.FloatRange(0.1), help="Of the founder alone.")
@click.option("--machines", default=4, show_default=True, type=click.IntRange(1, 16), help="With the founder's.")
@click.option(
    "--target", "targets", multiple=True, type=float, help="Training rewards to time. The highest ends a run."
)
@click.option("--rival", help="Another recipe for the lone machine, such as one with its best batch and rate.")
@click.option("--prompts", default=24, show_default=True, type=click.IntRange(1), help="Held-out prompts to evaluate.")
@click.option("--points", default=4, show_default=True, type=click.IntRange(1), help="Evaluations after the first.")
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
    targets: Sequence[float],
    rival: str | None,
    prompts: int,
    points: int,
    samples: int,
    raw: Path,
    finished: bool,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE with a founder's node alone, and with friends. It needs a quiet core.

    The machines take turns on that core, with all their processes, and a turn that a machine doesn't use is lost. Only a
    machine's own turns count as its time. Friends don't agree to the reward code. The versions that the founder still has
    are evaluated after the race. Without a target, the swarm gets a third of the lone machine's time.
    """
    chosen = recipes.find(recipe, (report.home.recipes,))[0]
    if not finished:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        lone_recipe = recipes.find(rival or recipe, (report.home.recipes,))[0]
        require_consent(report.home, lone_recipe, rival or recipe, trust_code, Terminal())
        settings = LapSettings(60 * minutes, max(targets, default=math.inf), points, prompts, samples)
        alone = _lap(report, rival or recipe, 1, settings)  # first, so that a fault shows in the cheaper lap
        swarm_s = settings.seconds if targets else settings.seconds / TIME_RATIO
        together = _lap(report, recipe, machines, settings._replace(seconds=swarm_s))
        add_line(raw, Race(chosen.name, machines, alone, together, lone_recipe.name if rival else ""))
    races = [each for each in read_lines(raw, Race) if (each.task, each.num_machines) == (chosen.name, machines)]
    if not races:
        raise ConfigError(f"{raw} has no race of {chosen.name}; leave out --finished")
    if plot:
        _draw(races, plot)
    if report.as_json:
        report.print_json({"races": races, "targets": [_times(each, target) for each in races for target in targets]})
        return
    for each in races:
        click.echo(_text(each))
        for target in targets:
            times = _times(each, target)
            click.echo(
                f"  to {target:g}: {_seconds(times['alone_s'])} alone, {_seconds(times['together_s'])} with friends"
            )


def _lap(report: Report, recipe: str, machines: int, settings: LapSettings) -> Lap:
    report.home.create()
    with tempfile.TemporaryDirectory() as scratch:
        with contextlib.ExitStack() as stack:

            def start(name: str, source: str, trust_code: bool | None = None) -> p2prl.Node:
                home = new_home(Path(scratch) / name, report.home)
                with on_core(min(os.sched_getaffinity(0))):
                    return stack.enter_context(p2prl.start(source, home=home, trust_code=trust_code, config=CONFIG))

            founder = start("founder", recipe, trust_code=True)
            invite = founder.invite()
            nodes = {"founder": founder}
            with taking_turns(machines) as daemons:
                daemons.append(founder.pid)
                for name in (f"friend{number}" for number in range(1, machines)):
                    nodes[name] = start(name, invite)
                    daemons.append(nodes[name].pid)
                lap = _follow(report, founder.home, machines, settings)
            shown = founder.status().training.speed_up
            trained = {name: node.status().given.trained for name, node in nodes.items()}
        held_out = []
        for step in steps_to_evaluate(
            read_versions(founder.home).steps_here(), len(lap.version_s), settings.num_points
        ):
            score = founder.evaluate(step, samples=settings.num_samples, limit=settings.num_prompts)
            held_out.append(Point(step, lap.version_s[step - 1], round(score.reward, 4)))
    return msgspec.structs.replace(lap, held_out=held_out, trained=trained, shown_speed_up=shown)


def steps_to_evaluate(kept: Sequence[int], last_step: int, num_points: int) -> list[int]:
    """Return the oldest step of a lap whose weights the node has kept, and `num_points` more, spread over the later ones."""
    steps = sorted(step for step in kept if 1 <= step <= last_step)
    if not steps:
        return []
    return sorted({steps[(len(steps) - 1) * number // num_points] for number in range(num_points + 1)})


def _follow(report: Report, home: Home, machines: int, settings: LapSettings) -> Lap:
    """Wait for the target or the time limit. This reads files, since a node can't answer between its turns."""
    first_due_at = time.time() + MAX_START_S * machines
    num_shown = 0
    while True:
        time.sleep(POLL_S * machines)
        made = read_versions(home).history()
        if not made:
            if time.time() > first_due_at:
                raise P2prlError("the founder has made no version. Try the recipe with `p2prl recipe check`")
            continue
        lap = _lap_of(made, machines)
        if len(made) > num_shown:
            num_shown = len(made)
            last_step = ", ".join(f"{name} {values[-1]:g}" for name, values in lap.metrics.items())
            report.say(f"{machines} machine(s): version {len(made)} after {lap.version_s[-1]:.0f} s; {last_step}")
        is_late = time.time() - made[0].published_at >= settings.seconds * machines
        if is_late or lap.time_to(settings.target) is not None:
            return lap


def _lap_of(made: Sequence[Manifest], machines: int) -> Lap:
    """Return what the manifests of all versions say about a lap."""
    version_s = [round((each.published_at - made[0].published_at) / machines, 2) for each in made]
    metrics: dict[str, list[float]] = {
        "reward": [round(each.metrics["reward_mean"], 3) for each in made],
        "age_mean": [round(each.metrics["age_mean"], 2) for each in made],
        "batch": [len(each.group_ids) for each in made],
        "learners": [len(groups_by_learner(each)) for each in made],
    }
    lap = Lap([], {}, metrics, version_s=version_s)
    if len(made) < 3:
        return lap
    return msgspec.structs.replace(
        lap,
        groups_per_minute=60 * sum(metrics["batch"][2:]) / (version_s[-1] - version_s[1]),
        staleness=fmean(metrics["age_mean"][2:]),
        num_learners=fmean(metrics["learners"][2:]),
    )


def _times(race: Race, target: float) -> dict[str, float | None]:
    return {
        "target": target,
        "alone_s": race.alone.time_to(target),
        "together_s": race.together.time_to(target),
    }


def _seconds(time_s: float | None) -> str:
    return "never" if time_s is None else f"{time_s:.0f} s"


def _text(race: Race) -> str:
    lone_name = f"alone with {race.rival}" if race.rival else "alone"
    return f"{lone_name}: {_lap_text(race.alone)}\n{race.num_machines} machines: {_lap_text(race.together)}"


def _lap_text(lap: Lap) -> str:
    parts = [
        f"a held-out reward of {last.reward:.3f} after {last.time_s / 60:.1f} minutes and {last.step} versions"
        for last in lap.held_out[-1:]
    ]
    if lap.held_out and lap.held_out[0].step > 1:
        parts.append(f"the curve starts at version {lap.held_out[0].step}, the oldest that the node had kept")
    if lap.groups_per_minute:
        parts.append(
            f"{lap.groups_per_minute:.0f} groups a minute, with {lap.num_learners:.1f} learners a step and at a "
            f"staleness of {lap.staleness:.1f}"
        )
    return "; ".join(parts)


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
