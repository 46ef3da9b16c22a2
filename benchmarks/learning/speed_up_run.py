"""One run of `bin/bench speed-up`: real work, timed by a virtual clock on which each machine has one core.

A lone machine generates, trains and publishes in turn. `virtual_swarm.py` has the swarm. Evaluations are free.
"""

import math
import shutil
from collections import deque
from collections.abc import Awaitable, Callable
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import msgspec
import numpy
from blake3 import blake3
from filelock import FileLock

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Say
from benchmarks.learning.virtual_swarm import VirtualSwarm, Workers
from p2prl.recipe import Recipe
from p2prl.records import Group

NUM_SAMPLES = 8  # completions that a run keeps for reading
METRICS = (
    "reward_mean",
    "entropy",
    "completion_length",
    "age_mean",
    "lr",
    "groups",
    "supply",
    "batch",
    "teaching",
    "learners",
)
SMOOTHED_GROUPS = 96  # The mean reward of so many groups has a standard error of about 0.025.
ALONE = "alone"
TRL = "trl"
SCORES = "scores.json"  # A start is complete once its folder has this file.


class Point(msgspec.Struct, frozen=True, array_like=True):
    step: int
    time_s: float
    reward: float


class Run(msgspec.Struct):
    task: str  # the recipe's name
    machines: str  # ALONE, TRL, or the number of workers
    seed: int
    changes: tuple[str, ...] = ()  # of the recipe, as KEY=VALUE
    latency_s: float = 0.0
    held_out: list[Point] = []
    metrics: dict[str, list[float]] = {}
    samples: list[str] = []  # of the last evaluation
    cpu_s: dict[str, float] = {}  # by stage, of all machines
    cpu: str = ""  # the model of the processor, if it was recorded
    up_mbit: float = 0.0  # of each machine; 0: transfers take no time
    version_s: list[float] = []  # when each version was made, in a run that is timed by its training rewards
    staleness: int = 0  # of a lone machine's groups
    base_reward: float | None = None  # before the warm start, from which such a run's steps and seconds count
    warm_start_s: float = 0.0
    other_rewards: dict[str, float] = {}  # of the last version, by further test set
    speed: float = 1.0  # of each worker, relative to the leader
    helpers: int = -1  # the workers that may compute gradients; -1: all
    micro_batch: int = 0  # the completions of one of TRL's passes; 0: a group
    leader_s: dict[str, float] = {}  # The virtual time of a swarm's leader went into these activities.

    @property
    def curve(self) -> list[Point]:
        if not self.version_s:
            return self.held_out
        by_step = (self.metrics[name] for name in ("reward_mean", "batch", "age_mean"))
        return [self.held_out[0], *smoothed_rewards(self.version_s, *by_step)]

    def groups_until(self, time_s: float) -> int:
        """Return how many groups were trained on by this time."""
        points = [(0.0, 0), *((each.time_s, each.step) for each in self.held_out)]
        times, steps = (
            (self.version_s, range(1, len(self.version_s) + 1)) if self.version_s else zip(*points, strict=True)
        )
        return round(sum(self.metrics.get("batch", [])[: round(numpy.interp(time_s, times, steps))]))


def smoothed_rewards(
    version_s: list[float], rewards: list[float], batches: list[float], ages: list[float]
) -> list[Point]:
    """Return moving means of the reward before screening, at the times of the versions that sampled the groups.

    While prompts are new, that estimates the held-out reward without any evaluation.
    """
    sizes = numpy.array(batches, int)
    versions = numpy.arange(len(sizes)) - numpy.array(ages)
    times = numpy.interp(versions, range(len(sizes) + 1), [0.0, *version_s])
    by_group = numpy.repeat(numpy.stack([versions, times, rewards], axis=1), sizes, axis=0)
    means = [
        by_group[end - SMOOTHED_GROUPS : end].mean(axis=0).tolist() for end in sizes.cumsum() if end >= SMOOTHED_GROUPS
    ]
    return [Point(round(version), time_s, reward) for version, time_s, reward in means]


class Schedule(NamedTuple):
    num_steps: int
    every: int  # steps between evaluations; with 0, only the last version is evaluated
    num_prompts: int
    num_samples: int  # for each held-out prompt; 0 means one greedy completion
    last_target: float = math.inf  # a run ends once it has this reward
    above_start: bool = False  # targets are gains over each run's first reward

    def reward_for(self, target: float, run: Run) -> float:
        return round(target + self.above_start * run.held_out[0].reward, 4)

    def is_done(self, run: Run) -> bool:
        last = self.reward_for(self.last_target, run)
        return run.held_out[-1].step >= self.num_steps or any(point.reward >= last for point in run.curve)


async def evaluate(node: Lockstep, run: Run, schedule: Schedule, step: int, time_s: float, say: Say) -> None:
    groups = await node.held_out(schedule.num_prompts, schedule.num_samples)
    reward = fmean(fmean(each.reward for each in group.answers) for group in groups)
    record_evaluation(run, step, time_s, reward, [group.answers[0].turns[0].text for group in groups], say)


def record_evaluation(run: Run, step: int, time_s: float, reward: float, texts: list[str], say: Say) -> None:
    run.held_out.append(Point(step, round(time_s, 1), round(reward, 4)))
    run.samples = texts[:: max(1, len(texts) // NUM_SAMPLES)]
    say(f"{run.machines} {' '.join(run.changes)} seed {run.seed}: {reward:.3f} after {step} steps and {time_s:.0f} s")


async def begin(node: Lockstep, recipe: Recipe, run: Run, schedule: Schedule, starts: Path, say: Say) -> None:
    """Bring the node to the version from which the run counts: the seed's warm start, or else version 0.

    `starts` keeps these versions and their scores for the other arms.
    """
    node.recipe = recipe
    await node.start_trainer(recipe)
    scored = rollout_settings(recipe), schedule.num_prompts, schedule.num_samples

    async def base(folder: Path) -> Run:
        return Run(run.task, "base", 0)

    async def warm_start(folder: Path) -> Run:
        node.cpu_s.clear()
        await node.warm_start(run.seed)
        await node.save(folder)
        return Run(run.task, "warm start", run.seed, warm_start_s=round(node.cpu_s["warm start"], 1))

    async def kept(settings: tuple[object, ...], make: Callable[[Path], Awaitable[Run]]) -> tuple[Path, Run]:
        folder = starts / blake3(repr(settings).encode()).hexdigest(8)
        starts.mkdir(parents=True, exist_ok=True)
        with FileLock(folder.with_suffix(".lock")):  # Another call may be making the same start.
            if not (folder / SCORES).exists():
                shutil.rmtree(folder, ignore_errors=True)
                folder.mkdir()
                made = await make(folder)
                await evaluate(node, made, schedule, 0, 0.0, say)
                (folder / SCORES).write_bytes(msgspec.json.encode(made))
        return folder, msgspec.json.decode((folder / SCORES).read_bytes(), type=Run)

    _, start = await kept(scored, base)
    if recipe.warm_start.hash:
        run.base_reward = start.held_out[0].reward
        learner = recipe.learner.model_copy(update={"groups_per_step": 1})
        folder, start = await kept((scored, recipe.warm_start, learner, run.seed), warm_start)
        if node.head == node.base:
            await node.restore(folder)
    run.held_out = start.held_out
    run.samples = start.samples
    run.warm_start_s = start.warm_start_s
    node.cpu_s.clear()


def rollout_settings(recipe: Recipe) -> tuple[object, ...]:
    """Return what engines and environments are started with, so that only arms that agree in it share them."""
    task = recipe.environment, recipe.reward, recipe.tools, recipe.eval
    return recipe.model, *task, recipe.sampling, recipe.learner.training, recipe.learner.lora


async def train(node: Lockstep, recipe: Recipe, run: Run, schedule: Schedule, say: Say) -> None:
    """Train from the node's head, and fill in the run."""
    swarm = None
    if run.machines != ALONE:
        workers = Workers(int(run.machines), run.latency_s, run.up_mbit, run.speed, run.helpers)
        swarm = VirtualSwarm(node, workers, run.seed)
    size = recipe.learner.groups_per_step
    batches = deque[list[Group]]()
    for step in range(1, schedule.num_steps + 1):
        if swarm is None:
            for later in range(step + len(batches), min(step + run.staleness, schedule.num_steps) + 1):
                batches.append(await node.generate(range(later * size, (later + 1) * size), run.seed))
            metrics = await node.train(batches.popleft())
            metrics["batch"] = size
            await node.load()
        else:
            metrics = await swarm.step()
        metrics["teaching"] = metrics["batch"] - metrics["equal_reward_groups"]
        for name, value in metrics.items():
            if name in METRICS:
                run.metrics.setdefault(name, []).append(float(f"{value:.3g}"))
        time_s = swarm.now if swarm else node.cpu_s.total()
        if schedule.every:
            is_due = step % schedule.every == 0
        else:
            run.version_s.append(round(time_s, 1))
            is_due = schedule.is_done(run)
        counts = f"{metrics['teaching']:.0f} of {metrics.get('groups', size):.0f} groups teach"
        say(f"step {step}: a reward of {metrics['reward_mean']:.2f} after {time_s:.0f} s; {counts}")
        if is_due or step == schedule.num_steps:
            await evaluate(node, run, schedule, step, time_s, say)
            if schedule.is_done(run):
                break
    run.cpu_s = {stage: round(seconds, 3) for stage, seconds in node.cpu_s.items()}
    run.leader_s = {activity: round(seconds, 3) for activity, seconds in swarm.leader_s.items()} if swarm else {}
