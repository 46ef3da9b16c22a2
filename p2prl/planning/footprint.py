"""Estimate a node's memory, disk space, and daily traffic and writes. Pure.

The join question, `p2prl plan`, `swarm create` and the public page all use this estimate. It rests on the swarm's recent
versions where there are any, and on the plan's guess otherwise.
"""

from collections.abc import Sequence
from itertools import pairwise
from statistics import fmean, median, median_low
from typing import NamedTuple

from p2prl.models.shape import Shape
from p2prl.planning.engine import MIN_PROMPT, Machine
from p2prl.planning.machine import Hardware, MachinePlan, make_plan, spare_ram
from p2prl.planning.resources import (
    CHECKPOINT_SIZE_RATIO,
    CHECKPOINT_VERSIONS,
    COPY_EVERY_S,
    LEADER_STATES,
    MAX_DELTAS,
    MEMORY_STATES,
    NUM_UPCOMING,
    checkpoint_interval_s,
    max_delta_bytes,
)
from p2prl.recipe import Recipe
from p2prl.records import Manifest
from p2prl.runtime import codec

HOUR_S = 3600
DAY_S = 86400
TOKEN_BYTES = 7  # its id and its log-prob
COMPLETION_BYTES = 40  # beside its tokens
GROUP_BYTES = 600  # beside its completions: signature, versions, announcement
CHATTER_BYTES_PER_S = 500  # each way: leases, pings, verdicts
BREAK_FACTOR = 20  # a gap of so many typical ones between two versions is a break, such as a night without nodes
EARLY_STEPS = 64
USUAL_UPLINK = 2.5e6  # bytes a second
USUAL_RAM_BYTES = 16 * 10**9
KEPT_STATES = 4  # the newest version, two keyframes and the best version, where none is in memory
KEPT_COPIES = 2  # the same where they are: the copy that the newest version follows from, and the best version
VERSION_WRITE_BYTES = 200_000  # that the database and the file system write for each version, in whole pages
# Fitted to lone leaders of the built-in model, with 8 and 32 groups a step.
GROUP_WRITE_BYTES = 32_000  # that a leader writes for each group
MIN_STEP_S = 0.4
# What the database keeps, rounded from the limits of its tables.
JOURNAL_BYTES = 5 * 10**6  # SQLite's write-ahead log, and empty tables
MANIFEST_BYTES = 2000
MANIFEST_GROUP_BYTES = 80  # for each group of a version, with the row that marks it as trained
SAMPLE_GROUPS = 4096
SAMPLE_BYTES = 128 * 2**20
RECENT_S = 600  # for which all of a worker's groups are kept


class Pace(NamedTuple):
    """How often a swarm makes a version, what a node downloads for each, and how many nodes share the rollouts."""

    version_s: float
    version_bytes: int
    completion_tokens: float
    num_nodes: int = 1  # before this one joins
    is_measured: bool = True
    version_groups: float = 0.0  # trained on or screened out; 0: not known
    is_early: bool = False  # in a run's first steps, which change two or three times as many weights as later ones


class Traffic(NamedTuple):
    """Bytes a day."""

    down: int
    up: int
    pace: Pace

    @property
    def total(self) -> int:
        return self.down + self.up

    def __str__(self) -> str:
        amounts = f"about {gigabytes(self.down)} down and {gigabytes(self.up)} up a day"
        every = f"a version every {self.pace.version_s:.{int(self.pace.version_s < 10)}f} s"
        if self.pace.is_early:
            return f"{amounts}, at {every}. This is a guess, and probably too high: the swarm has only just begun"
        if self.pace.is_measured:
            return f"{amounts}, at the swarm's latest pace of {every}"
        return f"{amounts}. This is a guess: the swarm's pace is not known yet, so it assumes {every}"


class Footprint(NamedTuple):
    """What a node takes to generate rollouts."""

    memory_bytes: int
    is_on_gpu: bool
    disk_bytes: int  # after its first hour, with the model
    daily_growth_bytes: int  # of the records that prove its contribution
    daily_write_bytes: int
    traffic: Traffic
    version_ram_bytes: int = 0  # for the newest version; 0 where each is written to the disk instead
    engine_ram_bytes: int = 0

    @property
    def memory_text(self) -> str:
        if not self.is_on_gpu:
            return f"about {gigabytes(self.memory_bytes)} of RAM"
        ram_bytes = self.engine_ram_bytes + self.version_ram_bytes
        return f"about {gigabytes(self.memory_bytes)} of GPU memory, and {gigabytes(ram_bytes)} of RAM"

    @property
    def wear_text(self) -> str:
        return _wear_text(self.daily_write_bytes, is_in_memory=bool(self.version_ram_bytes))

    @property
    def disk_text(self) -> str:
        amounts = (
            f"about {_size(self.disk_bytes)} after an hour, and up to {_size(self.daily_growth_bytes)} more each day"
        )
        pace = self.traffic.pace
        return amounts if pace.is_measured and not pace.is_early else f"{amounts} (a guess)"


class LearnerFootprint(NamedTuple):
    """What a node takes while it leads."""

    memory_bytes: int  # of the trainer, on its device
    version_ram_bytes: int  # for versions, at most; 0 where they are written to the disk instead
    disk_bytes: int
    daily_write_bytes: int
    daily_gradient_bytes: int = 0  # that one member sends to the leader, if every step is shared

    @property
    def sharing_text(self) -> str:
        return (
            f"up to {gigabytes(self.daily_gradient_bytes)} more a day if every step is shared, which a member writes "
            "to its disk and uploads. The leader downloads that from each member"
        )

    def __str__(self) -> str:
        for_versions = f", up to {gigabytes(self.version_ram_bytes)} of RAM for versions" * bool(self.version_ram_bytes)
        wear = _wear_text(self.daily_write_bytes, is_in_memory=bool(self.version_ram_bytes))
        return (
            f"{gigabytes(self.memory_bytes)} of memory for training{for_versions}, at least {_size(self.disk_bytes)} of "
            f"disk space, and {wear}"
        )


def measured_pace(recent: Sequence[Manifest], num_nodes: int = 1) -> Pace | None:
    """Return the pace of these versions, the oldest first; None if they are too few to tell."""
    steps = [(older, newer) for older, newer in pairwise(recent) if newer.parent == older.version]
    gaps_s = [gap for older, newer in steps if 1e-3 <= (gap := newer.published_at - older.published_at) <= DAY_S]
    if not gaps_s:
        return None
    lengths = [length for each in recent if 0 < (length := each.metrics.get("completion_length", 0.0)) <= 2**17]
    return Pace(
        version_s=fmean(gap for gap in gaps_s if gap <= BREAK_FACTOR * median_low(gaps_s)),
        version_bytes=int(median(newer.contents[0].content_bytes for _, newer in steps))
        + len(codec.encode(recent[-1])),
        completion_tokens=fmean(lengths) if lengths else 0.0,
        num_nodes=max(1, num_nodes),
        version_groups=fmean(len(each.group_ids) + len(each.screened_out) for each in recent),
        is_early=recent[-1].version.step < EARLY_STEPS,
    )


def guessed_pace(plan: MachinePlan) -> Pace:
    return Pace(plan.version_s, plan.delta_bytes, completion_tokens=0.0, is_measured=False)


def daily_traffic(recipe: Recipe, pace: Pace) -> Traffic:
    """Return the traffic of a worker that makes an equal share of the rollouts, and passes versions on like the others."""
    num_versions = DAY_S / pace.version_s
    # The leader sends each version at least once, and the other nodes share the remaining copies.
    # A public swarm may grow at any time, and each node then passes on about one copy.
    passed_on = 1.0 if recipe.learner.founder else (pace.num_nodes - 1) / (pace.num_nodes + 1)
    chatter = CHATTER_BYTES_PER_S * DAY_S
    return Traffic(
        down=int(num_versions * pace.version_bytes + chatter),
        up=int(
            num_versions * (_own_groups(recipe, pace) * _group_bytes(recipe, pace) + passed_on * pace.version_bytes)
            + chatter
        ),
        pace=pace,
    )


def worker_footprint(recipe: Recipe, plan: MachinePlan, pace: Pace | None, cache_bytes: int) -> Footprint:
    """`pace`: the swarm's, if it is known. `cache_bytes`: the owner's `storage.cache`."""
    pace = pace or guessed_pace(plan)
    manifest_bytes = MANIFEST_BYTES + MANIFEST_GROUP_BYTES * (pace.version_groups or recipe.learner.groups_per_step)
    manifests_per_s = manifest_bytes / pace.version_s
    group_bytes = _group_bytes(recipe, pace)
    rollouts_per_s = _own_groups(recipe, pace) * group_bytes / pace.version_s
    sample_bytes = min(HOUR_S * rollouts_per_s, SAMPLE_GROUPS * group_bytes, SAMPLE_BYTES)
    records = JOURNAL_BYTES + HOUR_S * manifests_per_s + max(sample_bytes, RECENT_S * rollouts_per_s)
    is_in_memory = spare_ram(plan, "rollout") >= plan.version_bytes
    per_copy = _versions_per_copy(plan, pace, cache_bytes) if is_in_memory else 1
    num_states = KEPT_COPIES if is_in_memory else KEPT_STATES
    weights = num_states * plan.version_bytes + max(recipe.learner.max_age, per_copy) * pace.version_bytes
    is_on_gpu = plan.hardware.machine.device == "cuda"
    version_ram_bytes = plan.version_bytes * is_in_memory
    return Footprint(
        memory_bytes=plan.engine_memory.total + (0 if is_on_gpu else version_ram_bytes),
        is_on_gpu=is_on_gpu,
        disk_bytes=plan.model_bytes
        + sum(recipe.image_files.values())
        + int(min(weights + records, max(cache_bytes, 2 * plan.version_bytes))),
        daily_growth_bytes=int(DAY_S * manifests_per_s),
        daily_write_bytes=_daily_version_writes(plan, pace, per_copy),
        traffic=daily_traffic(recipe, pace),
        version_ram_bytes=version_ram_bytes,
        engine_ram_bytes=plan.ram_with_base_bytes("rollout"),
    )


def learner_footprint(recipe: Recipe, plan: MachinePlan, pace: Pace | None, cache_bytes: int) -> LearnerFootprint:
    """Like `worker_footprint`. Without a measured pace, this machine is taken to make versions as fast as it can."""
    sharing_s = pace.version_s if pace and pace.is_measured else max(plan.version_s, plan.gradient_bytes / USUAL_UPLINK)
    if pace is None or not pace.is_measured:
        pace = guessed_pace(plan)._replace(version_s=max(plan.learn_s, plan.publish_s, MIN_STEP_S))
    num_wanted = MEMORY_STATES + NUM_UPCOMING if recipe.sampling.is_verifiable else LEADER_STATES + 1
    spare_bytes = spare_ram(plan, plan.role)
    is_in_memory = spare_bytes >= LEADER_STATES * plan.version_bytes
    checkpoint_bytes = CHECKPOINT_SIZE_RATIO * plan.version_bytes
    checkpoint_s = recipe.learner.checkpoint_every * pace.version_s or max(
        CHECKPOINT_VERSIONS * pace.version_s, checkpoint_interval_s(plan.version_bytes)
    )
    per_copy = _versions_per_copy(plan, pace, cache_bytes) if is_in_memory else 1
    groups_per_s = (pace.version_groups or recipe.learner.groups_per_step) / pace.version_s
    leading_bytes_per_s = checkpoint_bytes / checkpoint_s + GROUP_WRITE_BYTES * groups_per_s
    return LearnerFootprint(
        memory_bytes=plan.learner_memory.total,
        # A copy of the optimiser waits there while the standby downloads it.
        version_ram_bytes=min(spare_bytes, num_wanted * plan.version_bytes + checkpoint_bytes) * is_in_memory,
        disk_bytes=max(worker_footprint(recipe, plan, pace, cache_bytes).disk_bytes, plan.disk_bytes),
        daily_write_bytes=_daily_version_writes(plan, pace, per_copy) + int(DAY_S * leading_bytes_per_s),
        daily_gradient_bytes=int(DAY_S / sharing_s * plan.gradient_bytes),
    )


def _versions_per_copy(plan: MachinePlan, pace: Pace, cache_bytes: int) -> float:
    """Return how many versions pass between two full copies on the disk."""
    fitting = max_delta_bytes(plan.version_bytes, cache_bytes) / max(1, pace.version_bytes)
    return max(1.0, min(COPY_EVERY_S / pace.version_s, MAX_DELTAS, fitting))


def _daily_version_writes(plan: MachinePlan, pace: Pace, versions_per_copy: float) -> int:
    per_version = pace.version_bytes + VERSION_WRITE_BYTES + plan.version_bytes / versions_per_copy
    return int(DAY_S / pace.version_s * per_version)


def _wear_text(daily_write_bytes: int, *, is_in_memory: bool) -> str:
    cause = "" if is_in_memory else ", because this machine can't keep versions in RAM"
    return f"about {gigabytes(daily_write_bytes)} written to the disk a day{cause}"


def usual_plan(recipe: Recipe, shape: Shape) -> MachinePlan:
    """Plan for a visitor's computer, which is not known: one without a GPU, and with enough memory for the model."""
    ram_bytes = max(USUAL_RAM_BYTES, 8 * shape.size)
    return make_plan(
        recipe, shape, Hardware(Machine("cpu", ram_bytes, frozenset({"transformers"})), ram_bytes=ram_bytes)
    )


def _own_groups(recipe: Recipe, pace: Pace) -> float:
    """Return the groups that one more worker makes for each version."""
    # Screening takes more groups only where there are enough workers to make them.
    wanted = recipe.learner.groups_per_step * min(1.0, recipe.learner.max_surplus / (pace.num_nodes + 1))
    return min(wanted, pace.version_groups / pace.num_nodes) if pace.version_groups else wanted


def _group_bytes(recipe: Recipe, pace: Pace) -> float:
    completion_bytes = COMPLETION_BYTES + TOKEN_BYTES * (pace.completion_tokens or recipe.max_completion_tokens)
    return GROUP_BYTES + TOKEN_BYTES * MIN_PROMPT / 2 + recipe.sampling.group_size * completion_bytes


def gigabytes(num_bytes: float) -> str:
    return f"{max(0.1, num_bytes / 1e9):,.1f} GB"


def _size(num_bytes: int) -> str:
    return gigabytes(num_bytes) if num_bytes >= 1e9 else f"{max(1.0, num_bytes / 1e6):.0f} MB"
