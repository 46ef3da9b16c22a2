"""A node's engine, environment and trainer processes, driven one after the other without a swarm.

A seed fixes the prompts and the random numbers, and each stage's CPU time can be told apart. Runs with one seed can still
diverge, because a difference in rounding may change a sampled token.
"""

import contextlib
import itertools
import shutil
import sys
import tempfile
from collections import Counter
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
import psutil
from msgspec.structs import replace

from p2prl.config import NodeConfig, RolloutSection
from p2prl.founder_code.environment import EnvironmentWithCode
from p2prl.groups import rewards
from p2prl.learner.committee.leader import unit_of
from p2prl.learner.demonstrations import encode_demonstrations
from p2prl.learner.images import with_images
from p2prl.learner.warm_start import imitation_requests
from p2prl.learning_signal import exploring_pays
from p2prl.node.startup.base_model import prepare_base
from p2prl.operations.standalone_rollouts import StandaloneRollouts, greedy, standalone_rollouts
from p2prl.planning.machine import usual_gradient_bytes
from p2prl.records import Version
from p2prl.rollout.engine_client import child_environ, engine_child
from p2prl.rollout.group_sampler import Origin, Sampler, make_group, next_batch
from p2prl.runtime.children import Child, open_log
from p2prl.runtime.identity import Identity
from p2prl.runtime.memory_files import MemoryFiles
from p2prl.step_records import AUTOMATIC_RATE, DeltaBase, PartFile, StepInput
from p2prl.trainer import protocol
from p2prl.trust.audits import log_likelihood_ratio
from p2prl.versions.deltas import delta
from p2prl.versions.publish import write_contents
from p2prl.versions.weight_files import path_of

TIMEOUT_S = 3600.0


class UnitCost(NamedTuple):
    compute_s: float
    add_s: float = 0.0
    num_bytes: int = 0


def cpu_seconds():
    """Return the CPU time of this process and all its descendants, ended ones included."""
    total = 0.0
    for process in (psutil.Process(), *psutil.Process().children(recursive=True)):
        with contextlib.suppress(psutil.NoSuchProcess):
            total += sum(process.cpu_times()[:4])
    return total


class Lockstep:
    """An async context manager. Each process has one thread. `cpu_s` adds up CPU seconds by stage.

    `num_old`: how many versions before the head are kept, for audits.
    """

    def __init__(self, recipe, home, say, engine="auto", num_old=0):
        home.create()
        self.recipe = recipe
        self.cpu_s = Counter()
        self.scoring_s = 0.0  # the part of generating that reward code took
        self.unit_costs = {}  # of the last step, by learner
        self.published_bytes = 0  # that a worker downloads for the head
        self.home = home
        self._num_old = num_old
        self._old = []
        self._delta = None  # the file that leads to the head
        self._stack = contextlib.AsyncExitStack()
        self.folder = Path(self._stack.enter_context(tempfile.TemporaryDirectory(dir=home.scratch)))
        log = self._stack.enter_context(open_log(home))
        config = NodeConfig.model_validate({"rollout": RolloutSection(engine=engine), "limits": {"threads": 1}})
        self.environment = EnvironmentWithCode(recipe, home, log, config.reward)
        self._engine = engine_child(1, log)
        self.rollouts = StandaloneRollouts(recipe, home, config, self._engine, self.environment, say)
        self._rollouts_of = partial(standalone_rollouts, home=home, config=config, say=say, child_log=log)
        self._greedy = self._rollouts_of(greedy(recipe))  # started at its first use
        self._sampler = Sampler(self.rollouts.engine, self.environment, recipe)
        environ = child_environ(1) | protocol.ENVIRON
        self._trainer = Child("p2prl.trainer.process", (), protocol.Reply, environ=environ, stderr=log)
        self._request = with_images(partial(self._trainer.request, timeout_s=TIMEOUT_S), self.environment, recipe)
        self._group_ids = itertools.count()
        self._memory = MemoryFiles(sys.maxsize)
        self._stack.callback(self._memory.close)

    async def __aenter__(self):
        self._stack.push_async_callback(self.rollouts.stop)
        self._stack.push_async_callback(self._trainer.stop)
        await self.rollouts.start()
        base = await prepare_base(self.recipe, self.home)
        self.base = self.head = DeltaBase(Version(0, 0, bytes.fromhex(base.hash)), str(base.weights))
        return self

    async def __aexit__(self, *error):
        await self._stack.aclose()

    async def start_trainer(self, recipe):
        """Begin at version 0 with a recipe that may have another objective or learning rate."""
        await self._trainer.stop()
        while self._old:
            self._free(self._old.pop())
        self._scale = {}  # the metrics that state the reward range
        self._automatic_rate = 0.0
        self._trained = recipe
        checkpoints = str(self.folder / "checkpoints")
        self._setup = protocol.Setup(
            recipe.model_dump_json(by_alias=True), str(self.home.models), checkpoints, threads=1
        )
        self.equal_rewards = (await self._trainer.start(self._setup, timeout_s=TIMEOUT_S)).equal_rewards
        if self.head != self.base:
            self.head = self.base
            await self.load()

    async def warm_start(self, seed):
        """Make version 1 from the demonstrations of the trainer's recipe. Call `start_trainer` first."""
        recipe = self._trained.model_copy(update={"attempt": seed + 1})
        encoded = await encode_demonstrations(recipe, self.home, self.environment)
        episodes = [each.episode for each in encoded if each.episode]
        path = self._memory.create(Path(self.base.path).stat().st_size) or self.folder / "warm start"
        with self._stage("warm start"):
            for request in imitation_requests(recipe, episodes, self.base.version, 1, path):
                reply = await self._request(request)
        self.head = DeltaBase(reply.version, str(path))
        await self.load()

    async def generate(self, counters, seed=0, size=0, is_auditable=False):
        """Return a scored group for each counter, of the recipe's size unless `size` is given.

        Prompts and random numbers follow from counter and seed alone, unless the groups are to pass audits.
        """
        ready = self.environment.ready
        origin = Origin(
            worker=Identity.from_seed(seed.to_bytes(32)).peer_id,
            environment=self.recipe.environment.name,
            environment_version="unchecked",
            tokenizer_hash=bytes(32),
            sampling=self.recipe.sampling.record(),
            engine=self.rollouts.engine.ready.name,
        )

        def choose(version, counters):
            if is_auditable:
                return next_batch(origin.worker, version, counters, ready.num_prompts, self.recipe.swarm_id)
            return next_batch(origin.worker, self.base.version, counters, ready.num_prompts, bytes(32))

        groups = []
        with self._stage("generate and score"):
            async for batch in self._sampler.sample(counters, choose, size or self.recipe.sampling.group_size, seed):
                began_s = cpu_seconds()
                scored = await self._sampler.scored(batch)
                self.scoring_s += cpu_seconds() - began_s
                for made, scores in scored.groups:
                    groups.append(
                        make_group(origin, made.choice, made.prompt, made.completions, made.versions, scores, 0)
                    )
        return groups

    async def admit(self, groups):
        """Check and grade groups as a leader does with those of workers, and return the time that it took."""
        before_s = self.cpu_s.total()
        with self._stage("admit"):
            await self.environment.score_groups(groups)
        return self.cpu_s.total() - before_s

    async def train(self, groups, publishes=True, units=None, leader="", sample=()):
        """Make the next version, with its delta if it `publishes`, and return the step's metrics.

        `sample` is the batch before screening, whose mean reward decides on exploring.
        A shared step has `units`: the places of each learner's groups. `unit_costs` then has what each took.
        """
        parent = self.head
        if self.recipe.has_reward_code:
            self._scale = rewards.range_metrics(self._scale, groups, is_steady=self._trained.learner.steady)
        reward_range = rewards.range_in(self._scale)
        step = replace(self._step_of(groups), reward_range=rewards.nonzero_range(reward_range))
        step = replace(step, mean_reward=_mean_reward(sample or groups, step.reward_range))
        self.unit_costs = {}
        if units:
            step = await self._sum_gradients(step, units, leader)
        path = (
            self._memory.create(Path(self.base.path).stat().st_size)
            or self.folder / f"version {parent.version.step + 1}"
        )
        with self._stage("train and publish"):
            train = self._request(lambda number: protocol.Train(number, step, str(path), None, bool(units)))
            report = (await train).report
            if publishes:  # as a node's daemon does
                is_first_adapter = self._trained.learner.training == "lora" and parent == self.base
                bases = () if is_first_adapter else (parent,)
                written = write_contents(path, report.version.hash, self.folder / "blobs", bases, keyframe=not bases)
                self.published_bytes = written.contents[0].content_bytes
                report.metrics.update(written.metrics)
                self._delta = path_of(self.folder / "blobs", written.contents[0].content_hash)
        self._automatic_rate = report.metrics.get(AUTOMATIC_RATE, 0.0)
        self.head = DeltaBase(report.version, report.path)
        self._old.append(parent)
        if len(self._old) > self._num_old:
            self._free(self._old.pop(0))
        return report.metrics | (rewards.step_metrics(groups, reward_range) if reward_range else {})

    async def _sum_gradients(self, step, units, leader):
        """Return the step with its groups in the order of addition."""
        added = []
        path = self.folder / "partial gradient"
        for peer, places in units.items():
            unit = unit_of(step, [step.group_ids[place] for place in places])
            if peer == leader:
                self.unit_costs[peer] = UnitCost(await self._timed(protocol.Add, unit, not added))
            else:
                compute_s = await self._timed(protocol.Compute, unit, str(path))
                add_s = await self._timed(
                    protocol.Add, replace(unit, parts=(PartFile(str(path), len(places)),)), not added
                )
                self.unit_costs[peer] = UnitCost(compute_s, add_s, path.stat().st_size)
            added += unit.group_ids
        return unit_of(step, added)

    async def _timed(self, request, *fields):
        before_s = self.cpu_s.total()
        with self._stage("partial gradients"):
            await self._request(lambda number: request(number, *fields))
        return self.cpu_s.total() - before_s

    def expected_gradient_bytes(self):
        return usual_gradient_bytes(self._trained, Path(self.head.path).stat().st_size // 2)

    async def audit(self, group):
        """Audit a group. Return the log-likelihood ratio of forged to honest."""
        step = self._step_of([group])
        states = (*self._old, self.head)
        with self._stage("audit"):
            reply = await self._request(lambda number: protocol.Audit(number, step, states))
        return log_likelihood_ratio(reply.evidence[0])

    def apply_delta(self):
        """Build the head from its parent and the published delta, as a worker does. It needs `num_old`."""
        path = self._memory.create(Path(self.head.path).stat().st_size) or self.folder / "applied"
        shutil.copyfile(self._old[-1].path, path)
        with self._stage("apply"):
            delta.apply_into(path, [self._delta], path, expected=self.head.version.hash)
        self._free(DeltaBase(self.head.version, str(path)))

    def planned_step(self, groups, sample=()):
        """Return a step on these groups as a leader sees it before the training, for `gives_gradient` and `gradient_work`."""
        reward_range = rewards.nonzero_range(rewards.range_in(self._scale))
        mean_reward = _mean_reward(sample or groups, reward_range)
        return StepInput(
            tuple(groups), (), (), self.head.version, 1, 1.0, reward_range=reward_range, mean_reward=mean_reward
        )

    def _step_of(self, groups):
        parent = self.head.version
        return StepInput(
            groups=tuple(groups),
            group_ids=tuple(next(self._group_ids).to_bytes(32) for _ in groups),
            ages=tuple(tuple(parent.step - each.step for each in group.versions) for group in groups),
            parent=parent,
            term=1,
            on_policy_ess=1.0,  # a node measures this in its first few steps only; it is 1 in float32
            automatic_rate=self._automatic_rate,
        )

    def _free(self, state):
        if Path(state.path) in self._memory:
            self._memory.free(Path(state.path))
        elif state != self.base:
            Path(state.path).unlink()

    async def pass_probes(self):
        """Load the base model as a further version, so that the probe of an engine's first update counts in no stage."""
        await self.rollouts.engine.load(Path(self.base.path), Version(1, 0, self.base.version.hash))
        await self.rollouts.engine.load(Path(self.head.path), self.head.version)

    async def load(self, state=None):
        state = state or self.head
        with self._stage("load"):
            await self.rollouts.engine.load(Path(state.path), state.version)

    async def held_out(self, num_prompts, num_samples):
        """Return the head's scored completions of held-out prompts. With 0 samples, they are greedy."""
        return await self._held_out(self.rollouts if num_samples else self._greedy, num_prompts, num_samples)

    async def on_other_rows(self, recipe):
        """Return the head's scored greedy completions of all test rows of a recipe with the same model."""
        rollouts = self._rollouts_of(greedy(recipe))
        try:
            return await self._held_out(rollouts, sys.maxsize, 0)
        finally:
            await rollouts.stop()

    async def _held_out(self, rollouts, num_prompts, num_samples):
        if not rollouts.engine.alive:
            self._stack.push_async_callback(rollouts.stop)
            await rollouts.start()
        if rollouts.engine.version != self.head.version:
            await rollouts.engine.load(Path(self.head.path), self.head.version)
        count = min(num_prompts, rollouts.num_held_out or num_prompts)
        return [group async for batch in rollouts.held_out(count, num_samples or 1, seed=0) for group in batch]

    async def save(self, folder):
        """Write the head and the optimiser's state into an empty folder."""
        await self._request(protocol.Checkpoint)
        shutil.move(self.folder / "checkpoints", folder)
        shutil.copyfile(self.head.path, folder / "weights")
        carried = self._scale | {AUTOMATIC_RATE: self._automatic_rate}
        (folder / "head").write_bytes(msgspec.json.encode((self.head.version, carried)))

    async def restore(self, folder):
        """Go on from what `save` wrote. Call `start_trainer` first."""
        version, self._scale = msgspec.json.decode(
            (folder / "head").read_bytes(), type=tuple[Version, dict[str, float]]
        )
        self._automatic_rate = self._scale.pop(AUTOMATIC_RATE, 0.0)
        shutil.copytree(folder / "checkpoints", self.folder / "checkpoints", dirs_exist_ok=True)
        path = str(shutil.copyfile(folder / "weights", self.folder / "restored"))
        await self._request(lambda number: protocol.Follow(number, path, version))
        shutil.rmtree(self.folder / "checkpoints")
        self.head = DeltaBase(version, path)
        await self.load()

    def peak_bytes(self):
        """Return the largest resident memory that the engine's and the trainer's process have had."""
        peaks = {}
        for name, child in (("engine", self._engine), ("trainer", self._trainer)):
            lines = Path(f"/proc/{child.pid}/status").read_text().splitlines()
            peaks[name] = next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM"))
        return peaks

    @contextlib.contextmanager
    def _stage(self, name):
        before = cpu_seconds()
        yield
        self.cpu_s[name] += cpu_seconds() - before


def _mean_reward(groups, reward_range):
    """As with a leader, a mean of 0 keeps a step from exploring."""
    return rewards.mean_share(groups, reward_range) if exploring_pays(groups) else 0.0
