"""One run of `bin/bench workers`: the tiny model learns for real, in a swarm whose clock is modelled.

Engine, trainer, in-flight quota, the draw of a batch and screening are the node's own code. There is no network: a group
arrives when it is finished, and a version is everywhere when its step ends. All workers are proven and equally fast. The unit
of time is one step of the learner.
"""

import math
import random
import tempfile
from collections import Counter
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

import torch

from benchmarks.harness.learner import TERM, Learner, right_answer_probability
from benchmarks.harness.sampler import Sampler
from benchmarks.staleness.staleness import RunSpec, recipe_of
from p2prl.allocation import quota
from p2prl.allocation.controller import Controller
from p2prl.allocation.delays import Delays
from p2prl.allocation.screening import Candidate, reward_variance
from p2prl.allocation.supply import Queue
from p2prl.groups import batch_selection
from p2prl.recipe import Recipe
from p2prl.recipe.presets import MAX_AGE
from p2prl.records import Group, Version
from p2prl.step_records import StepInput
from p2prl.trainer.model.policy import Policy

TICKS = 4  # of a step. A worker generates one group in each, so 8 workers just feed a step of 32
TICK_S = 2.5  # for the quota, which counts in seconds
EVAL_PROMPTS = 512
EVAL_EVERY = 2
MAX_STEPS = 200


class Reached(NamedTuple):
    """When the held-out reward first passed the target; None: not within MAX_STEPS."""

    time: float | None
    num_steps: int
    groups_per_step: float  # trained on or screened out
    staleness: float


def run(num_workers: int, screening: int, seed: int, target: float) -> Reached:
    torch.set_num_threads(1)
    recipe = recipe_of(RunSpec("default", "fixed", 0, seed))
    learner = recipe.learner.model_copy(update={"screening": screening, "max_age": MAX_AGE})
    with tempfile.TemporaryDirectory() as folder:
        return _Swarm(recipe.model_copy(update={"learner": learner}), num_workers, seed, Path(folder)).learn(target)


class _Swarm:
    def __init__(self, recipe: Recipe, num_workers: int, seed: int, folder: Path) -> None:
        self._section = recipe.learner
        self._rules = batch_selection.rules_of(recipe)
        self._random = random.Random(seed)
        self._file = folder / "weights.safetensors"
        self._sampler = Sampler(recipe, folder, seed)
        self._learner = Learner(Policy.load(recipe, folder), recipe)
        self._controller = Controller(recipe, "", Delays())
        self._group_size = recipe.sampling.group_size
        self._allowance = quota.initial_quota(recipe.learner, num_workers + 1)
        self._places = {str(number): quota.InFlightSlots(self._random.random()) for number in range(num_workers)}
        self._in_flight: dict[bytes, str] = {}  # the worker of each group
        self._groups: dict[bytes, Group] = {}
        self._num_begun = 0
        self._num_ticks = 0
        self._ages: list[int] = []

    def learn(self, target: float) -> Reached:
        policy = self._learner.policy
        held_out = self._sampler.references(EVAL_PROMPTS)
        policy.write_weights(self._file)
        self._sampler.load(self._file, policy.version)
        reward = right_answer_probability(policy, held_out)
        time = 0.0
        while reward < target and policy.version.step < MAX_STEPS:
            time_before = time
            reward_before = reward
            for _ in range(EVAL_EVERY):
                self._step()
            time = self._num_ticks / TICKS
            reward = right_answer_probability(policy, held_out)
            if reward >= target:
                time -= (time - time_before) * (reward - target) / (reward - reward_before)
        return Reached(
            time=time if reward >= target else None,
            num_steps=policy.version.step,
            groups_per_step=(self._num_begun - len(self._in_flight)) / max(1, policy.version.step),
            staleness=fmean(self._ages or [0]),
        )

    def _tick(self) -> None:
        """Let each worker that its quota allows make one group."""
        counts = Counter(self._in_flight.values())
        for worker, places in self._places.items():
            if counts[worker] < places.now(self._allowance.proven, counts[worker], TICK_S * self._num_ticks):
                self._in_flight[self._num_begun.to_bytes(32)] = worker
                self._num_begun += 1
        self._num_ticks += 1

    def _sample(self) -> None:
        """Generate the groups that were begun under the loaded version, in one batch."""
        if ids := [each for each in self._in_flight if each not in self._groups]:
            made = self._sampler.draw([int.from_bytes(each) for each in ids], self._random.getrandbits(63))
            self._groups |= {each: group for each, (group, _) in zip(ids, made, strict=True)}

    def _age(self, group_id: bytes) -> int:
        return self._learner.version.step - self._groups[group_id].versions[0].step

    def _candidate(self, entry: batch_selection.Entry) -> Candidate:
        rewards = [each.reward for each in self._groups[entry.id].trajectories]
        return Candidate(entry.id, entry.maker, reward_variance(rewards))

    def _look_for_batch(self) -> bool:
        supplied = dict.fromkeys(self._in_flight, (self._group_size, 0))
        has_batch = len(supplied) >= self._section.groups_per_step
        self._controller.supply.observe(Queue(supplied, len(supplied), has_batch), TICK_S * self._num_ticks)
        return has_batch

    def _step(self) -> None:
        while not self._look_for_batch():
            self._tick()
        waiting = dict(self._in_flight)
        for _ in range(TICKS):  # while the learner steps
            self._tick()
        self._sample()
        entries = [
            batch_selection.Entry(each, worker, self._age(each), 0.0, num_waited=self._age(each) - 1)
            for each, worker in waiting.items()
        ]
        drawn = batch_selection.choose(entries, math.inf, self._rules).batch
        candidates = [*map(self._candidate, batch_selection.in_order(entries, b""))]
        selection = self._controller.screen(drawn, candidates, self._group_size, len(candidates))
        ages = [self._age(each) for each in selection.batch]
        self._train(selection.batch, ages)
        self._ages += ages
        for each in (*selection.batch, *selection.screened_out):
            del self._in_flight[each], self._groups[each]
        now = TICK_S * self._num_ticks
        self._controller.supply.end_cycle(0.0, now)
        allowance = self._controller.after_step(self._allowance, selection, ages, len(self._places), now)
        self._allowance = quota.with_floor(allowance, self._section, len(self._places) + 1)

    def _train(self, ids: tuple[bytes, ...], ages: list[int]) -> None:
        learner = self._learner
        parent = learner.version
        groups = tuple(self._groups[each] for each in ids)
        learner.train(StepInput(groups, ids, tuple((age,) for age in ages), parent, TERM, learner.rho_on))
        learner.policy.version = Version(TERM, parent.step + 1, learner.policy.write_weights(self._file))
        self._sampler.load(self._file, learner.version)
