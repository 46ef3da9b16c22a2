"""One staleness run: the built-in policy trained on groups that come late.

In: a `RunSpec`. Out: a `Run` and its trace.

    tick t: groups drawn under the weights of tick t - delay -> admission -> replay -> learner's step -> version t + 1
            -> draw the groups of later ticks that are due under this version

Groups are drawn while their version is the newest and held until the tick that trains on them: the same data as from a
sampler that lags, without keeping old weights. Admission's checks, replay's choice, the chain's ages and the learner's
step are the node's own code.

Invariants: one seed gives one result, whatever ran before in this process or beside it; a tick without a usable group
makes no step and no version.
"""

import math
import tempfile
from collections import Counter
from collections.abc import Sequence
from pathlib import Path

import torch
from blake3 import blake3

from benchmarks.harness.learner import TERM, Learner, right_answer_probability
from benchmarks.harness.sampler import Sampler
from benchmarks.staleness import delay_distributions
from benchmarks.staleness.staleness import TRACED, Run, RunSpec, Trace, recipe_of
from p2prl.environments.messages import ScoringResult
from p2prl.groups import admission, batch_selection
from p2prl.groups.prompt_assignment import prompt_index
from p2prl.groups.store import reward_mean
from p2prl.recipe import Recipe
from p2prl.records import Group, Version
from p2prl.runtime import codec
from p2prl.step_records import StepInput
from p2prl.trainer.metrics import PartialGradient
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.step import Step
from p2prl.versions.chain.tree import BASE_ID, VersionTree
from tests import factories

CHUNK_GROUPS = 256  # in one call to the engine
Arrival = tuple[Group, ScoringResult]


def run(spec: RunSpec) -> tuple[Run, Trace]:
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        return _Study(spec, Path(folder)).run()


class _Study:
    def __init__(self, spec: RunSpec, folder: Path) -> None:
        self._spec, self._file = spec, folder / "weights.safetensors"
        recipe, settings = recipe_of(spec), spec.settings
        plan = delay_distributions.schedule(spec.law, spec.age, spec.seed, settings.num_steps, settings.groups_per_step)
        self._due = delay_distributions.drawn_at(plan)
        self._sampler = Sampler(recipe, folder, spec.seed)
        self._right_answers = self._sampler.references(settings.eval_prompts)
        self._learner = Learner(Policy.load(recipe, folder), recipe)
        self._buffer = Buffer(recipe, self._sampler)
        self._coming: dict[int, list[Arrival]] = {}
        self._evaluations: list[tuple[int, float]] = []
        self._trace: Trace = {name: [] for name in TRACED}

    def run(self) -> tuple[Run, Trace]:
        settings = self._spec.settings
        self._publish()
        for tick in range(settings.num_steps):
            if tick % settings.eval_every == 0:
                self._evaluations.append((tick, self._reward()))
            self._draw(tick)
            note(self._trace, self._step(tick))
        return self._result(self._reward()), self._trace

    def _reward(self) -> float:
        return right_answer_probability(self._learner.policy, self._right_answers)

    def _draw(self, tick: int) -> None:
        """Draw what this tick and later ones train on of this tick's weights."""
        due = self._due[tick]
        for first in range(0, len(due), CHUNK_GROUPS):
            chunk = due[first : first + CHUNK_GROUPS]
            counters = [later * self._spec.settings.groups_per_step + slot for later, slot in chunk]
            digest = blake3(b"p2prl staleness draw %d %d %d" % (self._spec.seed, tick, first)).digest(length=8)
            arrivals = self._sampler.draw(counters, int.from_bytes(digest, "little") % 2**63)
            for (later, _), arrival in zip(chunk, arrivals, strict=True):
                self._coming.setdefault(later, []).append(arrival)

    def _step(self, tick: int) -> tuple[Step, PartialGradient] | None:
        self._buffer.receive(self._coming.pop(tick, []), float(tick))
        step = self._buffer.next_step(self._learner.version, float(tick + 1), self._learner.on_policy_ess)
        if step is None:
            return None
        made = self._learner.train(step)
        self._publish(step)
        return made

    def _publish(self, step: StepInput | None = None) -> None:
        """Make the policy's weights a version, and load it into the sampler."""
        if step is None:
            self._learner.policy.write_weights(self._file)
        else:
            policy = self._learner.policy
            policy.version = Version(TERM, step.parent.step + 1, policy.write_weights(self._file))
            self._buffer.link(step, self._learner.version)
        self._sampler.load(self._file, self._learner.version)

    def _result(self, final: float) -> Run:
        spec, best = self._spec, max(final, *(reward for _, reward in self._evaluations))
        return Run(
            objective=spec.objective,
            age=spec.age,
            law=spec.law,
            seed=spec.seed,
            reward_final=final,
            reward_best=best,
            collapsed=final < best / 2,
            num_updates=self._learner.version.step - self._learner.num_skipped,
            num_skipped=self._learner.num_skipped,
            refused=dict(sorted(self._buffer.refused.items())),
            on_policy_ess=self._learner.on_policy_ess,
            evaluations=tuple(self._evaluations),
            settings=spec.settings,
            recipe=spec.recipe,
        )


def note(trace: Trace, made: tuple[Step, PartialGradient] | None) -> None:
    """Add a tick to the trace."""
    figures = {} if made is None else made[0].metrics | {"log_ratio_max": made[1].ess.max}
    for name in TRACED:
        value = figures.get(name, math.nan)
        trace[name].append(float(f"{value:.5g}") if math.isfinite(value) else None)


class Buffer:
    """A node's admission, replay and chain, without its disk."""

    def __init__(self, recipe: Recipe, sampler: Sampler) -> None:
        self._rules = admission.rules_of(
            recipe,
            sampler.tokenizer.hash,
            sampler.tokenizer.stop_ids,
            sampler.num_prompts,
            sampler.engine.vocab_size,
        )
        self._replay = batch_selection.rules_of(recipe)
        base = Version(0, 0, bytes.fromhex(recipe.model.hash))
        self._chain, self._head = VersionTree(base), BASE_ID
        self._waiting: dict[bytes, tuple[Group, float]] = {}
        self._counters: dict[tuple[str, int], bytes] = {}
        self._known = admission.AdmissionLookups(
            age_of=lambda version: self._chain.age(self._head, version),
            seen=lambda group_id: group_id in self._waiting or group_id in self._chain.trained(self._head),
            group_at=lambda worker, counter: self._counters.get((worker, counter)),
            lottery=lambda worker, version, counter: prompt_index(worker, version, counter, sampler.num_prompts),
        )
        self.refused: Counter[str] = Counter()

    def receive(self, arrivals: Sequence[Arrival], now: float) -> None:
        for group, result in arrivals:
            group_id = codec.content_hash(codec.encode(group))
            reason = admission.examine(group, group_id, group.worker, self._rules, self._known)
            verdict = admission.refusal(group_id, reason) if reason else admission.conclude(group, group_id, result)
            if verdict.admitted:
                self._waiting[group_id] = group, now
                self._counters[group.worker, group.counter] = group_id
            else:
                self.refused[verdict.reason] += 1

    def next_step(self, parent: Version, now: float, on_policy_ess: float) -> StepInput | None:
        """The batch that replay takes from the waiting groups."""
        entries = [
            batch_selection.Entry(group_id, group.worker, self._youngest(group), waiting_since, group.has_advantage)
            for group_id, (group, waiting_since) in self._waiting.items()
        ]
        choice = batch_selection.choose(entries, now, self._replay)
        for group_id in choice.dropped:
            del self._waiting[group_id]
            self.refused["too_old"] += 1
        if not choice.batch:
            return None
        groups = tuple(self._waiting.pop(group_id)[0] for group_id in choice.batch)
        ages = tuple(tuple(map(self._age, group.versions)) for group in groups)
        return StepInput(groups, choice.batch, ages, parent, TERM, on_policy_ess)

    def link(self, step: StepInput, version: Version) -> None:
        """Add the new version to the chain as its head."""
        num_groups = self._chain.link(self._head).num_groups + len(step.groups)
        manifest = factories.manifest(
            version.step,
            version=version,
            parent=step.parent,
            parent_id=self._head,
            group_ids=step.group_ids,
            group_rewards=tuple(map(reward_mean, step.groups)),
            group_sizes=tuple(len(group.trajectories) for group in step.groups),
            num_groups=num_groups,
        )
        self._head = codec.content_hash(codec.encode(manifest))
        self._chain.add(self._head, manifest)

    def _youngest(self, group: Group) -> int | None:
        ages = [age for age in map(self._known.age_of, group.versions) if age is not None]
        return min(ages, default=None)

    def _age(self, version: Version) -> int:
        age = self._known.age_of(version)
        assert age is not None, "only groups of known versions are admitted"
        return age
