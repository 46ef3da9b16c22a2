"""One run of `bin/bench speed-up`: real work, timed by a virtual clock on which each machine has one core.

Engine, reward code, trainer, audits and deltas are a node's own, and each piece of work takes its measured CPU time. So do
the decisions: the quota, the size of pools, the batch, screening and selection. One engine stands in for all workers.

A lone machine generates, trains and publishes in turn. In a swarm, the learner scores, audits, trains and publishes, and
generates nothing. Each worker applies a delta and loads it before it samples under a new version. Workers are past their
probation, finish a batch under the version that it began with, and reach the learner after `latency_s`. Evaluations are free.
"""

import heapq
import math
from collections import Counter
from statistics import fmean
from typing import Any, NamedTuple

import msgspec

from benchmarks.harness.lockstep import Lockstep
from benchmarks.harness.report import Say
from p2prl.errors import P2prlError
from p2prl.groups import batch_selection, pools
from p2prl.groups.screening import Candidate, priority, reward_variance
from p2prl.leadership import quota
from p2prl.leadership.delays import Delays
from p2prl.leadership.demand import QuotaController
from p2prl.leadership.pool_size import PoolSizer
from p2prl.learner.screening import Screener
from p2prl.recipe import Recipe
from p2prl.records import Group
from p2prl.trust.audits import AUDIT_ONE_GROUP_IN, LOG_LIMIT

NUM_OLD = 12  # versions that audits can use
WORKER_ROWS = 64  # completions that a worker samples at once; one core gets no faster with more
APPLY_EVERY = 16  # versions between two measurements of a worker's time for a delta
NUM_SAMPLES = 8  # completions that a run keeps for reading
METRICS = ("reward_mean", "entropy", "completion_length", "age_mean", "lr")
ALONE = "alone"
TRL = "trl"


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


class Schedule(NamedTuple):
    num_steps: int
    every: int
    num_prompts: int
    num_samples: int  # for each held-out prompt; 0 means one greedy completion


async def evaluate(node: Lockstep, run: Run, schedule: Schedule, step: int, time_s: float, say: Say) -> None:
    groups = await node.held_out(schedule.num_prompts, schedule.num_samples)
    reward = fmean(fmean(each.reward for each in group.answers) for group in groups)
    record_evaluation(run, step, time_s, reward, [group.answers[0].turns[0].text for group in groups], say)


def record_evaluation(run: Run, step: int, time_s: float, reward: float, texts: list[str], say: Say) -> None:
    run.held_out.append(Point(step, round(time_s, 1), round(reward, 4)))
    run.samples = texts[:: max(1, len(texts) // NUM_SAMPLES)]
    say(f"{run.machines} {' '.join(run.changes)} seed {run.seed}: {reward:.3f} after {step} steps and {time_s:.0f} s")


async def train(node: Lockstep, recipe: Recipe, run: Run, schedule: Schedule, say: Say) -> None:
    """Train from version 0, and fill in the run."""
    node.recipe = recipe
    await node.start_trainer(recipe)
    node.cpu_s.clear()
    swarm = None if run.machines == ALONE else _Swarm(node, int(run.machines), run.seed, run.latency_s)
    size = recipe.learner.groups_per_step
    for step in range(1, schedule.num_steps + 1):
        if swarm is None:
            metrics = await node.train(await node.generate(range(step * size, (step + 1) * size), run.seed))
            await node.load()
        else:
            metrics = await swarm.step()
        for name, value in metrics.items():
            if name in (*METRICS, "pool_size", "groups", "supply"):
                run.metrics.setdefault(name, []).append(float(f"{value:.3g}"))
        if step % schedule.every == 0 or step == schedule.num_steps:
            await evaluate(node, run, schedule, step, swarm.now if swarm else node.cpu_s.total(), say)
    run.cpu_s = {stage: round(seconds, 3) for stage, seconds in node.cpu_s.items()}


class _Sent(NamedTuple):
    worker: int
    group: Group
    arrives_at: float
    scoring_s: float


class _Swarm:
    def __init__(self, node: Lockstep, num_workers: int, seed: int, latency_s: float) -> None:
        recipe = node.recipe
        self.now = 0.0  # when the learner is free
        self._node = node
        self._seed = seed
        self._latency_s = latency_s
        self._rules = batch_selection.rules_of(recipe)
        self._demand = QuotaController(recipe.learner, Delays())
        self._sizer = PoolSizer(recipe)
        self._screener = Screener(recipe.learner)
        self._selector = pools.Selector(recipe, seed.to_bytes(8))
        self._quota = quota.initial_quota(recipe.learner, num_workers + 1)
        self._size = recipe.sampling.group_size
        self._slots = [quota.InFlightSlots(worker / num_workers) for worker in range(num_workers)]
        self._free_at = [(0.0, worker) for worker in range(num_workers)]  # a heap
        self._loaded = [0] * num_workers  # the step of each worker's weights
        self._update_s = 0.0  # a worker's time for a new version
        self._apply_s = 0.0
        self._in_flight: dict[bytes, _Sent] = {}
        self._seen_at: dict[bytes, int] = {}  # the step at which the learner first had each waiting group
        self._num_begun = 0
        self._num_used = 0
        self._scoring_s = 0.0

    async def step(self) -> dict[str, Any]:
        node = self._node
        learner = node.recipe.learner
        free_at = self.now
        entries = await self._wait_for_batch()
        waited_s = self.now - free_at
        drawn = batch_selection.choose(entries, math.inf, self._rules).batch
        self._demand.set_num_challengers((self._sizer.screening(self._size) - 1) * learner.groups_per_step)
        candidates = [*map(self._candidate, batch_selection.in_order(entries, b""))]
        selection = self._screener.select(drawn, candidates, self._sizer.num_spare(self._size, len(candidates)))
        groups = {group_id: self._in_flight[group_id].group for group_id in selection.batch}
        ages = [node.head.version.step - group.versions[0].step for group in groups.values()]
        # The workers go on under the old version while the learner steps. Its time is known only afterwards.
        began_s = node.cpu_s.total()
        await self._audit([*selection.batch, *selection.displaced.values()])
        kept = pools.packed([*groups], self._selector.to_train(groups))
        metrics = await node.train([*groups.values()], kept=kept)
        step_s = node.cpu_s.total() - began_s + self._scoring_s
        self.now += step_s
        await self._generate_until(self.now)
        sample = [self._in_flight[selection.displaced.get(each, each)].group for each in selection.batch]
        metrics["reward_mean"] = fmean(each.reward for group in sample for each in group.trajectories)
        metrics |= {"pool_size": self._size, "groups": len(selection.batch) + len(selection.screened_out)}
        self._screener.published(selection)
        for group_id in (*selection.batch, *selection.screened_out):
            del self._in_flight[group_id], self._seen_at[group_id]
        allowed = self._demand.after_step(self._quota, ages, waited_s / step_s, len(self._slots))
        self._quota = quota.with_floor(allowed, learner, len(self._slots) + 1)
        self._size = self._sizer.after_step(self._size, self._scoring_s, self.now)
        self._scoring_s = 0.0
        await self._load()
        return metrics | {"supply": self._sizer.supply}

    async def _wait_for_batch(self) -> list[batch_selection.Entry]:
        step = self._node.head.version.step
        while True:
            arrived = {group_id: sent for group_id, sent in self._in_flight.items() if sent.arrives_at <= self.now}
            new = [sent for group_id, sent in arrived.items() if group_id not in self._seen_at]
            self._seen_at = dict.fromkeys(arrived, step) | self._seen_at
            self._scoring_s += sum(sent.scoring_s for sent in new)
            has_batch = len(arrived) >= self._rules.groups_per_step
            self._demand.free(len(arrived), 0)
            arrivals = [(len(sent.group.trajectories), step - sent.group.versions[0].step) for sent in new]
            self._sizer.observe(arrivals, len(arrived), has_batch, self.now)
            if has_batch:
                return [
                    batch_selection.Entry(
                        id=group_id,
                        maker=str(sent.worker),
                        age=step - sent.group.versions[0].step,
                        admitted_at=0.0,
                        num_waited=step - self._seen_at[group_id],
                    )
                    for group_id, sent in arrived.items()
                ]
            self.now += 0.05
            await self._generate_until(self.now)

    async def _generate_until(self, until: float) -> None:
        """Let the workers begin batches up to this time, under the engine's version."""
        node = self._node
        step = node.rollouts.engine.version.step
        while self._free_at[0][0] < until:
            at, worker = heapq.heappop(self._free_at)
            num_in_flight = Counter(sent.worker for sent in self._in_flight.values())[worker]
            num_free = self._slots[worker].now(self._quota.proven, num_in_flight, at) - num_in_flight
            if (num := min(num_free, max(1, WORKER_ROWS // self._size))) <= 0:
                heapq.heappush(self._free_at, (at + 0.2, worker))
                continue
            counters = range(self._num_begun, self._num_begun + num)
            self._num_begun += num
            began_s = node.cpu_s.total()
            scoring_before_s = node.scoring_s
            groups = await node.generate(counters, self._seed, self._size, is_auditable=True)
            scoring_s = node.scoring_s - scoring_before_s
            at += node.cpu_s.total() - began_s - scoring_s + (self._update_s if self._loaded[worker] != step else 0.0)
            self._loaded[worker] = step
            for group in groups:
                sent = _Sent(worker, group, at + self._latency_s, scoring_s / len(groups))
                self._in_flight[group.counter.to_bytes(32)] = sent
            heapq.heappush(self._free_at, (at, worker))

    def _candidate(self, entry: batch_selection.Entry) -> Candidate:
        rewards = [each.reward for each in self._in_flight[entry.id].group.trajectories]
        return Candidate(entry.id, entry.maker, priority(reward_variance(rewards), self._node.recipe))

    async def _audit(self, group_ids: list[bytes]) -> None:
        for group_id in group_ids:
            self._num_used += 1
            group = self._in_flight[group_id].group
            has_weights = self._node.head.version.step - group.versions[0].step <= NUM_OLD
            is_due = self._num_used % AUDIT_ONE_GROUP_IN == 0 and has_weights
            indices = self._selector.to_audit({group_id: group}).get(group_id, ())
            if is_due and await self._node.audit(group, indices) > LOG_LIMIT:
                raise P2prlError("an honest group failed its audit")

    async def _load(self) -> None:
        node = self._node
        if node.head.version.step % APPLY_EVERY == 1:
            began_s = node.cpu_s.total()
            node.apply_delta()
            self._apply_s = node.cpu_s.total() - began_s
        began_s = node.cpu_s.total()
        await node.load()
        self._update_s = self._apply_s + node.cpu_s.total() - began_s
