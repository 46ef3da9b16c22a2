"""`bin/bench speed-up`: how much sooner a machine reaches a held-out reward with workers than alone."""

import asyncio
import itertools
import math
import platform
import re
from collections import Counter, defaultdict
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean, median
from typing import Any, NamedTuple

import click
import tomlkit

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.recipes import with_changes
from benchmarks.harness.report import Report, add_line, benchmark, read_lines
from benchmarks.learning import speed_up_run
from benchmarks.learning.speed_up_run import ALONE, TRL, Point, Run, Schedule
from benchmarks.learning.virtual_swarm import NUM_OLD
from p2prl import recipe as recipes
from p2prl.cli.code_consent import consent_option
from p2prl.cli.terminal import Terminal
from p2prl.errors import ConfigError
from p2prl.operations.consent import require_consent
from p2prl.operations.reporter import Reporter
from p2prl.operations.runs.other_test_set import with_test_set
from p2prl.recipe.sections import AUTO

OWN_KEYS = {"latency_s": float, "up_mbit": float, "staleness": int, "speed": float, "helpers": int, "micro_batch": int}
PLAIN_WORDS = {  # for the labels of a plot
    r"^alone": "1 machine",
    r"committee=1\b": "no shared training",
    r"groups_per_step=(\d+)": r"\1 groups a step",
    r"learning_rate=([\d.e-]+)": r"a fixed learning rate of \1",
}


class Arm(NamedTuple):
    machines: str
    changes: tuple[str, ...] = ()
    latency_s: float = 0.0
    up_mbit: float = 0.0
    staleness: int = 0
    speed: float = 1.0
    helpers: int = -1
    micro_batch: int = 0

    @classmethod
    def parse(cls, text: str) -> Arm:
        """Read MACHINES:KEY=VALUE:..., where the keys are the recipe's, or OWN_KEYS."""
        machines, *changes = text.split(":")
        if machines not in (ALONE, TRL) and not (machines.isdecimal() and int(machines)):
            raise ConfigError(f"{machines!r} is not {ALONE}, {TRL} or a number of workers")
        values = dict(change.partition("=")[::2] for change in changes)
        of_recipe = tuple(sorted(change for change in changes if change.partition("=")[0] not in OWN_KEYS))
        try:
            return cls(
                machines, of_recipe, **{key: kind(values[key]) for key, kind in OWN_KEYS.items() if key in values}
            )
        except ValueError:
            raise ConfigError(f"in {text!r}, {', '.join(OWN_KEYS)} must be numbers") from None

    @classmethod
    def of(cls, run: Run) -> Arm:
        return cls(run.machines, tuple(sorted(run.changes)), *(getattr(run, key) for key in OWN_KEYS))

    @property
    def label(self) -> str:
        """Its name in a plot, which counts the leader's machine too."""
        name, *details = str(self).split(", ")
        if self.machines.isdecimal():
            name = f"{int(self.machines) + 1} machines"
        text = ", ".join([name, *details])
        for setting, words in PLAIN_WORDS.items():
            text = re.sub(setting, words, text)
        return text

    def __str__(self) -> str:
        names = {ALONE: "alone", TRL: "TRL alone", "1": "1 worker"}
        latency = [f"latency {self.latency_s:g} s"] if self.latency_s else []
        uplink = [f"{self.up_mbit:g} Mbit/s"] if self.up_mbit else []
        stale = [f"staleness {self.staleness}"] if self.staleness else []
        speed = [f"speed {self.speed:g}"] * (self.speed != 1) + [f"{self.helpers} helpers"] * (self.helpers >= 0)
        passes = [f"micro-batches of {self.micro_batch}"] if self.micro_batch else []
        changes = (change.partition(".")[2] for change in self.changes)
        return ", ".join(
            [names.get(self.machines, f"{self.machines} workers"), *changes, *latency, *uplink, *stale, *speed, *passes]
        )


@benchmark
@click.argument("recipe")
@click.option(
    "--arms",
    default="alone,trl,1,4,8,32",
    show_default=True,
    help="Each is alone, trl or a number of workers, followed by any :KEY=VALUE of the recipe, :latency_s=SECONDS, "
    ":up_mbit=UPLINK, :speed=FACTOR or :helpers=NUMBER, for a lone machine :staleness=STEPS, or for trl "
    ":micro_batch=COMPLETIONS. The first is the reference.",
)
@click.option("--seed", "seeds", default=[0], multiple=True, show_default=True, help="May be given several times.")
@click.option("--steps", default=48, show_default=True, type=click.IntRange(0), help="Of each new run.")
@click.option("--target-step", default=48, show_default=True, help="The reference's reward then is the target.")
@click.option(
    "--target", "targets", multiple=True, type=float, help="Rewards to time instead. Runs end at the highest."
)
@click.option("--above-start", is_flag=True, help="Targets are gains over each run's first reward.")
@click.option(
    "--every",
    default=8,
    show_default=True,
    type=click.IntRange(0),
    help="Steps between evaluations. With 0, targets are timed by the training rewards, and only the end is evaluated.",
)
@click.option("--prompts", default=96, show_default=True, type=click.IntRange(1), help="Held-out prompts to evaluate.")
@click.option("--samples", default=1, show_default=True, type=click.IntRange(0), help="For each of them; 0: greedy.")
@click.option("--also", "others", multiple=True, metavar="DATA", help="A further test set for each run's last version.")
@click.option("--raw", type=click.Path(path_type=Path), required=True, help="Runs to reuse; new ones are added.")
@click.option(
    "--starts", type=click.Path(path_type=Path), help="A folder that keeps warm starts for later calls of one commit."
)
@click.option("--finished", is_flag=True, help="Only show the runs that the file has.")
@click.option("--plot", type=click.Path(path_type=Path), help="Draw held-out reward against time into this image.")
@consent_option
def speed_up(
    report: Report,
    recipe: str,
    arms: str,
    seeds: Sequence[int],
    steps: int,
    target_step: int,
    targets: Sequence[float],
    above_start: bool,
    every: int,
    prompts: int,
    samples: int,
    others: Sequence[str],
    raw: Path,
    starts: Path | None,
    finished: bool,
    plot: Path | None,
    trust_code: Any,
) -> None:
    """Train RECIPE on one machine, with TRL, and with workers, and compare the times to one reward.

    All work is real, and time is virtual: each machine has one core, and work takes its measured CPU time. Saved runs are
    recognised by the recipe's name, the arm and the seed; the newest counts. A machine alone has no surplus.

    Steps and seconds count from the recipe's warm start, if it has one. The seed chooses the order of its demonstrations.
    """
    chosen, text = recipes.find(recipe, (report.home.recipes,))
    variants = {
        arm: with_changes(tomlkit.parse(text), arm.changes, str(arm)) for arm in map(Arm.parse, arms.split(","))
    }
    if not every and (not targets or any(arm.machines == TRL for arm in variants)):
        raise ConfigError("--every 0 needs a --target, and does not work with trl")
    for arm, variant in variants.items():
        if arm.machines == TRL and variant.learner.learning_rate == AUTO:
            raise ConfigError("trl needs a constant rate. Give one, like trl:learner.learning_rate=2e-4")
        if arm.machines == TRL and variant.warm_start.hash and variant.learner.training != "lora":
            raise ConfigError("trl can begin only with the warm start of an adapter. Add :learner.training=lora")
    saved = {(Arm.of(run), run.seed): run for run in read_lines(raw, Run) if run.task == chosen.name}
    wanted = [(arm, seed) for seed in seeds for arm in variants]
    schedule = Schedule(steps, every, prompts, samples, max(targets, default=math.inf), above_start)
    missing = [key for key in wanted if key not in saved or not schedule.is_done(saved[key])]

    async def run_missing() -> None:
        for _, keys in itertools.groupby(missing, lambda key: speed_up_run.rollout_settings(variants[key[0]])):
            await run_alike([*keys])

    async def run_alike(keys: list[tuple[Arm, int]]) -> None:
        num_old = NUM_OLD * any(arm.machines.isdecimal() for arm, _ in keys)
        async with Lockstep(variants[keys[0][0]], report.home, report.say, num_old=num_old) as node:
            await node.pass_probes()
            for arm, seed in keys:
                run = Run(chosen.name, seed=seed, cpu=_cpu(), **arm._asdict())
                await speed_up_run.begin(node, variants[arm], run, schedule, starts or node.folder, report.say)
                if arm.machines == TRL:
                    from benchmarks.learning.speed_up_trl import train
                else:
                    train = speed_up_run.train
                await train(node, variants[arm], run, schedule, report.say)
                for data in others:
                    other = with_test_set(report.home, (chosen, text), data, None, {}, Reporter())
                    groups = await node.on_other_rows(other)
                    run.other_rewards[Path(data).stem] = round(fmean(fmean(group.rewards) for group in groups), 4)
                add_line(raw, run)
                saved[arm, seed] = run

    if missing and not finished:
        require_consent(report.home, chosen, recipe, trust_code, Terminal())
        asyncio.run(run_missing())
    runs = {arm: of_arm for arm in variants if (of_arm := [saved[arm, seed] for seed in seeds if (arm, seed) in saved])}
    if not runs:
        raise ConfigError(f"{raw} has no such run of {chosen.name}; leave out --finished")
    target, rows = (0.0, []) if targets else summary(runs, target_step)  # Runs end at their target, in any step.
    if plot:
        lines = [] if above_start else targets or [target]
        draw({arm: runs[arm] for arm in runs if arm not in on_other_cpus(runs)}, lines, chosen.name, plot)
    if targets:
        _show_targets(report, runs, targets, schedule)
        return
    if report.as_json:
        report.print_json({"target": target, "arms": rows})
        return
    click.echo(f"The target is a held-out reward of {target:.3f}.")
    for row in rows:
        click.echo(_text(row))


def _cpu() -> str:
    """Name the processor with its family and model, since virtual machines give several generations one name."""
    info = Path("/proc/cpuinfo")
    lines = info.read_text() if info.exists() else ""
    fields = dict(re.findall(r"^(model name|cpu family|model)\s*: (.+)", lines, re.MULTILINE))
    name = fields.pop("model name", platform.machine())
    return ", ".join([name, *(f"{key} {value}" for key, value in fields.items())])


def on_other_cpus(runs: dict[Arm, list[Run]]) -> list[Arm]:
    """Return the arms whose times can't be compared, because they ran on another model of CPU than the first."""
    first = next(iter(runs))
    cpu = runs[first][0].cpu
    return [arm for arm in runs if any(run.cpu != cpu for run in runs[arm])]


def mean_curve(runs: Sequence[Run]) -> list[Point]:
    """Return the mean time and reward at the steps that all runs have evaluated."""
    by_step = [{point.step: point for point in run.held_out} for run in runs]
    return [
        Point(step, fmean(each[step].time_s for each in by_step), fmean(each[step].reward for each in by_step))
        for step in sorted(set.intersection(*map(set, by_step)))
    ]


def time_to(curve: Sequence[Point], reward: float) -> float | None:
    """Return when a curve first reaches a reward, interpolated between evaluations; None if it never does."""
    for before, after in itertools.pairwise(curve):
        if before.reward < reward <= after.reward:
            share = (reward - before.reward) / (after.reward - before.reward)
            return before.time_s + share * (after.time_s - before.time_s)
    return None


def summary(runs: dict[Arm, list[Run]], target_step: int) -> tuple[float, list[dict[str, Any]]]:
    """Return the first arm's mean reward at a step, and how soon each arm's mean curve reaches it."""
    reference = mean_curve(next(iter(runs.values())))
    target = [point for point in reference if point.step <= target_step][-1].reward
    reference_s = time_to(reference, target)
    rows = []
    for arm, of_arm in runs.items():
        curve = mean_curve(of_arm)
        time_s = time_to(curve, target)
        is_comparable = arm not in on_other_cpus(runs)
        rows.append(
            {
                "name": str(arm),
                "seeds": [run.seed for run in of_arm],
                "time_s": time_s,
                "time_s_by_seed": [time_to(run.held_out, target) for run in of_arm],
                "is_comparable": is_comparable,
                "speed_up": reference_s / time_s if is_comparable and reference_s and time_s else None,
                "held_out": {point.step: point.reward for point in curve},
                "step_s": curve[-1].time_s / curve[-1].step,
                "staleness": fmean(age for run in of_arm for age in run.metrics.get("age_mean", [0.0])),
                "samples": of_arm[0].samples,
            }
        )
    return target, rows


def _show_targets(report: Report, runs: dict[Arm, list[Run]], targets: Sequence[float], schedule: Schedule) -> None:
    """Compare the median times over the seeds. A run that ends below a target counts as infinitely slow."""
    rows = []
    for target in targets:
        times = {
            arm: [time_to(run.curve, schedule.reward_for(target, run)) for run in of_arm]
            for arm, of_arm in runs.items()
        }
        medians = {arm: median(time_s or math.inf for time_s in by_seed) for arm, by_seed in times.items()}
        for arm, by_seed in times.items():
            factor = next(iter(medians.values())) / medians[arm]
            is_known = 0 < factor < math.inf and arm not in on_other_cpus(runs)
            rows.append(
                {
                    "target": target,
                    "name": str(arm),
                    "time_s_by_seed": by_seed,
                    "groups_by_seed": [
                        time_s and run.groups_until(time_s) for run, time_s in zip(runs[arm], by_seed, strict=True)
                    ],
                    "speed_up": factor if is_known else None,
                }
            )
    ends = {str(arm): _rewards_at_ends(of_arm) for arm, of_arm in runs.items()}
    leaders = {str(arm): shares for arm, of_arm in runs.items() if (shares := _leaders_shares(of_arm))}
    if report.as_json:
        report.print_json({"targets": rows, "rewards": ends, "leaders_time": leaders})
        return
    for row in rows:
        speed = f"{row['speed_up']:.1f} times as fast" if row["speed_up"] else "no comparison"
        by_seed = f"seconds by seed: {_by_seed(row)}; groups: {_by_seed(row, 'groups_by_seed')}"
        click.echo(f"{'by' if schedule.above_start else 'to'} {row['target']:g}, {row['name']}: {speed} ({by_seed})")
    for name, rewards in ends.items():
        listed = (f"{kind} {median(each):.3f} ({min(each):.3f} to {max(each):.3f})" for kind, each in rewards.items())
        click.echo(f"held-out rewards of {name}: {', '.join(listed)}")
    for name, shares in leaders.items():
        click.echo(
            f"the leader's time with {name}: {', '.join(f'{what} {share:.0%}' for what, share in shares.items())}"
        )


def _leaders_shares(runs: Sequence[Run]) -> dict[str, float]:
    """Return the share of each activity in the time of these runs' leaders, the largest first."""
    seconds = sum((Counter(run.leader_s) for run in runs), Counter[str]())
    return {activity: each / seconds.total() for activity, each in seconds.most_common()}


def _rewards_at_ends(runs: Sequence[Run]) -> dict[str, list[float]]:
    rewards = defaultdict[str, list[float]](list)
    for run in runs:
        base = {} if run.base_reward is None else {"base model": run.base_reward}
        for kind, reward in (
            base | {"start": run.held_out[0].reward, "end": run.held_out[-1].reward} | run.other_rewards
        ).items():
            rewards[kind].append(reward)
    return rewards


def _by_seed(row: dict[str, Any], key: str = "time_s_by_seed") -> str:
    return ", ".join("never" if value is None else f"{value:.0f}" for value in row[key])


def _text(row: dict[str, Any]) -> str:
    curve = ", ".join(f"{step}: {reward:.2f}" for step, reward in row["held_out"].items())
    if not row["is_comparable"]:
        advice = "not known to have had the first arm's CPU; to compare times, start a new --raw file"
        return f"{row['name']}: {advice}; by step, {curve}"
    speed = f"{row['speed_up']:.1f} times as fast" if row["speed_up"] else "does not reach it"
    pace = f"{row['step_s']:.1f} s a step at a staleness of {row['staleness']:.1f}"
    return f"{row['name']}: {speed} (seconds by seed: {_by_seed(row)}); {pace}; by step, {curve}"


def draw(runs: dict[Arm, list[Run]], targets: Sequence[float], task: str, path: Path) -> None:
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 4.6), layout="constrained")
    axes = figure.subplots()
    for number, (arm, of_arm) in enumerate(runs.items()):
        style = f"C{number}" + ("--" if arm.machines in (ALONE, TRL) else "-")
        for run in of_arm:
            times = [each.time_s for each in run.curve]
            rewards = [each.reward for each in run.curve]
            axes.plot(times, rewards, style, marker=".", linewidth=1, label=arm.label if run is of_arm[0] else None)
    for target in targets:
        axes.axhline(target, color="grey", linestyle=":", linewidth=1)
    axes.set(xlabel="simulated seconds, on machines with one core each", ylabel="reward", title=task.replace("-", " "))
    figure.legend(frameon=False, loc="outside lower center")
    figure.savefig(path, dpi=110)
