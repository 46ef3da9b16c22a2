"""Stand-ins for a node's child processes in a simulation: the same requests and replies, without torch or processes.

Completions come from the scripted engine, prompts and rewards from the real addition environment, and durations from `Pace`.
A version is a real weights file that differs from its parent in a few words, and is hashed and verified like any other. The
scripted trainer has the real one's request server. Like the real one, it pays a forward pass for each version in
an audited group, and can't confirm a group without the weights that sampled it.
"""

import asyncio
import itertools
import math
import struct
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Protocol

import msgspec
from blake3 import blake3

from p2prl.config import RewardSection
from p2prl.environments.conversation import turn_lengths
from p2prl.environments.messages import Ready, ScoringItem, ScoringResult, TurnItem, scoring_item_of
from p2prl.environments.protocol import Environment
from p2prl.environments.scorer import PromptRules, Scorer, zero_rewards
from p2prl.environments.sources.addition import Addition
from p2prl.errors import OutOfMemory, P2prlError
from p2prl.founder_code.totals import GroupScores, combine, unscored
from p2prl.groups.prompt_assignment import numbers_of
from p2prl.learner.committee.exchange import reported_ratios
from p2prl.models.chat.char_tokenizer import VOCAB_SIZE, CharTokenizer
from p2prl.models.state import Payload, fill_state, open_state, state_hash, write_payloads
from p2prl.planning.engine import Plan
from p2prl.planning.resources import CHECKPOINT_SIZE_RATIO
from p2prl.recipe import Recipe
from p2prl.records import Completion, Group, Hash, Prompt, Version
from p2prl.rollout import messages as drawing
from p2prl.runtime.children import NO_MEMORY, ChildDied, unless_failed
from p2prl.step_records import DeltaBase, StepInput, StepReport
from p2prl.trainer import protocol
from p2prl.trainer import protocol as learning
from p2prl.trainer.parallel.messages import PartHead, head_bytes, split_partial
from p2prl.trainer.server import BadPartials, RequestServer, reply_to
from tests.sim.scenarios import BadJudge, OwnFaultKind, Pace
from tests.sim.scripted_engine import ScriptedEngine, complete, place_of, stamped

WEIGHTS_BYTES = 2**15  # enough that a delta is small beside it
NUM_CHANGED = 16  # words that a step changes, at most
USUAL_TOKENS = 4  # of a completion, for which `Pace.step_s` holds
FORWARD_SHARE = 1 / 3  # of the time to train on the same tokens
GRADIENT_SHARE = 3 / 4  # of `Pace.step_s`, which a committee can share
OWN_FAULT = "this machine fails"  # in the messages of errors that an `OwnFault` causes
_WRONG = bytes(32)  # stands for the groups in a wrong gradient


class ScriptedChild:
    """Implements `node.ports.ChildPort`. `open` makes what answers, anew with each start."""

    def __init__(self, name: str, open: Callable[[Any], Script]) -> None:
        self._name, self.open = name, open
        self._script: Script | None = None
        self._ids = itertools.count()
        self.on_notice: Callable[[Any], None] = lambda notice: None  # it has nothing to say
        self.busy_s = defaultdict[type, float](float)  # by the kind of request, of those that are answered
        self.delay_s = 0.0  # of the next batch of rollouts
        self.is_disk_bad: Callable[[], bool] = lambda: False
        self.own_faults: Sequence[OwnFaultKind] = ()
        self._running = asyncio.Event()
        self._running.set()

    @property
    def alive(self) -> bool:
        return self._script is not None

    def freeze(self) -> None:
        """Answer nothing until `thaw`, as a stopped process does."""
        self._running.clear()

    def thaw(self) -> None:
        self._running.set()

    async def start(self, setup: object | None, *, timeout_s: float = 120.0) -> Any:
        self._script = None
        script = self.open(setup)
        await self._spend(script.start_s, timeout_s)
        self._check_alive()
        self._script = script
        if script.notice is not None:
            self.on_notice(script.notice)
        return script.ready

    async def request(self, make: Callable[[int], object], *, timeout_s: float) -> Any:
        if self._script is None:
            raise ChildDied(f"{self._name} is not running")
        script, request = self._script, make(next(self._ids))
        finish = script.begin(request)
        takes_s = script.takes_s(request)
        if isinstance(request, drawing.Generate):
            takes_s, self.delay_s = takes_s + self.delay_s, 0.0
            if isinstance(script, EngineScript):
                await script.work_on(request)
        await self._spend(takes_s, timeout_s)
        self.busy_s[type(request)] += takes_s
        if isinstance(request, learning.Train | learning.Compute | learning.Checkpoint) and self.is_disk_bad():
            raise P2prlError("can't write to the disk")
        self._check_alive()
        if isinstance(request, learning.Imitate) and "memory" in self.own_faults:
            raise OutOfMemory(f"{OWN_FAULT}: {NO_MEMORY}")
        if isinstance(request, learning.OnGroups):
            if "memory" in self.own_faults:
                raise OutOfMemory(f"{OWN_FAULT}: {NO_MEMORY}")
            if "driver" in self.own_faults:
                return learning.UntrainableBatch(request.id, f"{OWN_FAULT}: RuntimeError")
        if isinstance(script, LearnerScript):
            script.is_faulty = "gradient" in self.own_faults
            script.has_nan_gradients = "nan" in self.own_faults
        return finish()

    def _check_alive(self) -> None:
        if "start" in self.own_faults:
            self._script = None
            raise ChildDied(f"{OWN_FAULT}: {self._name} ended")

    async def stop(self, patience_s: float | None = None) -> None:
        self._script = None

    async def _spend(self, seconds: float, timeout_s: float) -> None:
        """A child at work gives signs of life, a frozen one none."""
        await asyncio.sleep(seconds)
        try:
            async with asyncio.timeout(timeout_s):
                await self._running.wait()
        except TimeoutError:
            self._script = None
            raise ChildDied(f"{self._name} did not answer within {timeout_s:.0f} s") from None


class Script(Protocol):
    """One life of a child: how long its start and each request take, and what it answers."""

    start_s: float
    notice: object  # None, or what the child says before it is ready

    @property
    def ready(self) -> object: ...

    def takes_s(self, request: Any) -> float: ...

    def begin(self, request: Any) -> Callable[[], Any]:
        """Return a function for the answer after the delay. It raises P2prlError where the real child replies Failed."""
        ...


class Gpu:
    """Belongs to one node. A learner that steps while the engine is awake would run out of memory."""

    engine_awake = False
    holds_both = False


class EngineScript:
    def __init__(self, setup: drawing.Setup, pace: Pace, gpu: Gpu, engine: ScriptedEngine | None = None) -> None:
        self._engine, self._pace, self._gpu = engine or ScriptedEngine(), pace, gpu
        gpu.engine_awake, gpu.holds_both = pace.has_gpu, pace.is_side_by_side
        base_bytes = 10**9 if pace.has_gpu and setup.may_keep_base else 0
        self.notice = drawing.Planned(Plan(self._engine.name, "cuda", base_bytes=base_bytes)) if pace.has_gpu else None
        self.start_s = pace.engine_start_s
        self._free_at = 0.0
        self.ready = drawing.Ready(self._engine.name, VOCAB_SIZE)

    async def work_on(self, request: drawing.Generate) -> None:
        """Spend the time that is not known in advance."""

    def takes_s(self, request: drawing.Request) -> float:
        if isinstance(request, drawing.Generate) and self._pace.group_s:
            now = asyncio.get_running_loop().time()
            self._free_at = max(self._free_at, now) + self._pace.group_s * len(request.prompts)
            return self._free_at - now + self._pace.generate_s
        return self._pace.load_s if isinstance(request, drawing.Load) else self._pace.generate_s

    def begin(self, request: drawing.Request) -> Callable[[], drawing.Reply]:
        match request:
            case drawing.Load(id, path, version):
                return partial(self._load, id, path, version)
            case drawing.Generate(id, version, prompts, num_answers, sampling, seed, numbers):
                loaded = self._engine.version
                if loaded is not None and loaded != version:
                    return partial(drawing.Outdated, id, loaded)
                drawn = self._engine.generate(prompts, num_answers, sampling, seed, numbers=numbers)
                return partial(self._generated, id, drawn.completions, version)
            case drawing.Sleep(id):
                return partial(self._sleep, id)
            case _:
                raise P2prlError(f"a {type(request).__name__} is out of place here")

    def _load(self, id: int, path: str, version: Version) -> drawing.Reply:
        self._engine.load(Path(path), version)
        self._gpu.engine_awake = self._pace.has_gpu
        return drawing.Loaded(id, version)

    def _sleep(self, id: int) -> drawing.Reply:
        self._gpu.engine_awake = False
        return drawing.Asleep(id)

    def _generated(self, id: int, drawn: list[list[Completion]], begun: Version) -> drawing.Reply:
        completions, versions = stamped(drawn, begun, self._engine.version or begun)
        num_tokens = sum(len(answer.token_ids) for answers in completions for answer in answers)
        return drawing.Generated(id, tuple(map(tuple, completions)), versions, num_tokens, self._pace.generate_s)


class LearnerScript(RequestServer):
    fatal_errors = (AssertionError, AttributeError, TypeError)  # A bug in a test must not pass for a bad batch.
    notice = None
    is_faulty = False
    has_nan_gradients = False

    def __init__(self, setup: learning.Setup, pace: Pace, base: Version, gpu: Gpu, lies: bool = False) -> None:
        super().__init__(VOCAB_SIZE)
        self._lies, self._checkpoints = lies, Path(setup.checkpoints)
        self._num_steps = 0  # stands for the optimiser
        self._summed_ratios: tuple[tuple[float, ...], ...] = ()  # as members reported them
        self._is_sum_wrong = False
        self._gpu, self._recipe_json = gpu, setup.recipe_json
        self._pace, self._held = pace, base
        self._reference = b""
        self._weights = base_weights(pace)
        self.start_s = pace.learner_start_s
        self.ready = learning.Ready(base, "cuda" if pace.has_gpu else "none")

    def takes_s(self, request: learning.Request) -> float:
        if isinstance(request, learning.EndTurn):
            return 0.0
        if isinstance(request, learning.Add):
            return 0.0 if request.unit.parts else self._group_s * len(request.unit.groups)
        if isinstance(request, learning.Train) and self._recipe.plans_sharing:
            return self._committee_step_s(request)
        if isinstance(request, learning.Compute | learning.Check):
            size, probes = len(request.unit.group_ids), isinstance(request, learning.Check) and bool(request.before)
            forward = probes * min(size, 2) / 3  # of two groups under the version before, as in bfloat16
            return self._group_s * (size + forward)
        if isinstance(request, learning.Imitate):
            return self._pace.step_s
        if isinstance(request, learning.Audit):
            return self._audit_s(request.step.groups)
        return self._step_s(request.step) if isinstance(request, learning.Train) else self._pace.follow_s

    @property
    def _group_s(self) -> float:
        """The time for the gradient of one group."""
        return self._pace.lot_group_s or GRADIENT_SHARE * self._pace.step_s / self._recipe.learner.groups_per_step

    def _committee_step_s(self, request: learning.Train) -> float:
        gradients_s = 0.0 if request.is_summed else self._group_s * len(request.step.groups)
        if self._pace.lot_group_s:
            return self._step_s(request.step) + gradients_s
        return self._pace.publish_s + (1 - GRADIENT_SHARE) * self._pace.step_s + gradients_s

    def _step_s(self, step: StepInput) -> float:
        if not self._pace.publish_s:
            return self._pace.step_s
        return self._pace.publish_s + self._pace.step_s * len(step.groups) / self._recipe.learner.groups_per_step

    def _audit_s(self, groups: Sequence[Group]) -> float:
        """The worst case: the real trainer stops at the first version that proves a group false."""
        recipe = self._recipe
        step_tokens = recipe.learner.groups_per_step * recipe.sampling.group_size * USUAL_TOKENS
        tokens = (
            len(each.completion.token_ids) * len(group.versions) for group in groups for each in group.trajectories
        )
        return FORWARD_SHARE * self._pace.step_s * sum(tokens) / step_tokens

    @cached_property
    def _recipe(self) -> Recipe:
        return Recipe.model_validate_json(self._recipe_json)

    def begin(self, request: learning.Request) -> Callable[[], learning.Reply]:
        if (
            isinstance(request, learning.Train | learning.Add | learning.Compute | learning.Imitate)
            and self._gpu.engine_awake
            and not self._gpu.holds_both
        ):
            raise P2prlError("the engine has the GPU")
        if isinstance(request, learning.Checkpoint):  # later requests run beside it
            return self.begin_checkpoint(request)
        return partial(self.answer, request)

    def answer(self, request: learning.Request) -> learning.Reply:
        return unless_failed(reply_to(self, request), "learner")

    @property
    def version(self) -> Version:
        return self._held

    def begin_checkpoint(self, request: learning.Checkpoint) -> Callable[[], learning.Checkpointed]:
        return partial(self._save, request, self._held, self._num_steps)

    def _load_version(self, path: Path, version: Version, recovery_step: int) -> list[learning.Note]:
        if not path.is_file():
            raise P2prlError(f"the weights of {version} are not at {path}")
        if self._num_steps and version.step > self._held.step:
            self._num_steps = 0  # another learner's version makes the optimiser useless
        self._held, self._weights = version, read_version(path)
        return []

    def _set_reference(self, path: Path | None) -> None:
        self._reference = state_hash(path) if path else b""

    def _train(self, request: learning.Train) -> learning.Trained:
        step = request.step
        if self.has_nan_gradients and request.restored is None:
            report = self._report(step, request.snapshot)
            report.metrics["skipped"] = 1.0
        else:
            self._num_steps = (self._num_steps or self._saved_steps(request.copied)) + 1
            report = self._step(step, request.snapshot) if request.restored is None else self._restore(request)
            report = msgspec.structs.replace(report, wall_s=self.takes_s(request))
            if request.is_summed:
                report = msgspec.structs.replace(report, log_ratios=self._summed_ratios)
            if self._is_sum_wrong if request.is_summed else self._is_wrong(step):
                report.metrics["wrong_gradients"] = 1.0
        if self._reference:
            report.metrics["reference"] = float(int.from_bytes(self._reference[:4]))
        self._held = report.version
        return learning.Trained(request.id, report)

    def _imitate(self, request: learning.Imitate) -> learning.Imitated:
        self._check_finite()
        self._num_steps = 0
        self._weights = weights_of(
            self._weights, request.parent, request.term, [msgspec.msgpack.encode(request.episodes)]
        )
        written = write_version(Path(request.snapshot), self._weights, fill_state) if request.snapshot else _WRONG
        self._held = Version(request.term, request.parent.step + 1, written)
        return learning.Imitated(request.id, 1 / (1 + request.number), self._held if request.snapshot else None)

    def _add(self, unit: StepInput, max_norm: float) -> float:
        _check_parts(unit)
        norm = math.sqrt(len(unit.groups))
        if not unit.parts or norm <= max_norm:
            self._summed_ratios += reported_ratios(Path(unit.parts[0].path)) if unit.parts else log_ratios(unit)
            self._is_sum_wrong |= self._is_wrong(unit)
        return norm

    def _clear_sum(self) -> None:
        self._summed_ratios = ()
        self._is_sum_wrong = False

    def _compute(self, unit: StepInput, path: Path) -> None:
        self._check_finite()
        part = _WRONG if self._lies or self.is_faulty else _digest(unit.group_ids)
        head = PartHead(unit.parent, (), log_ratios(unit, self._lies), (0.0, 1.0, 1.0, 1), {})
        path.write_bytes((head_bytes(head) + part).ljust(self._pace.part_bytes))

    def _check(self, number: int, unit: StepInput, path: Path, before: DeltaBase | None) -> learning.Checked:
        self._check_finite()
        if self.is_faulty or _read_part(str(path)) != _digest(unit.group_ids):
            raise BadPartials({0: "its gradient is another one"})
        return learning.Checked(number, log_ratios(unit))

    def _audit(self, number: int, step: StepInput, states: Sequence[DeltaBase]) -> learning.Audited:
        here = {self._held.hash, *(each.version.hash for each in states if Path(each.path).is_file())}
        missing = {each: None for group in step.groups for each in group.versions if each.hash not in here}
        evidence = (self._evidence(group, missing.keys().isdisjoint(group.versions)) for group in step.groups)
        return learning.Audited(number, tuple(evidence), tuple(missing))

    def _end_turn(self) -> None:
        """There is no memory to give back."""

    def _is_wrong(self, unit: StepInput) -> bool:
        return any(_read_part(part.path) == _WRONG for part in unit.parts) if unit.parts else self.is_faulty

    def _saved_steps(self, copied: protocol.CheckpointFile | None) -> int:
        saved = {path.stem: path.with_suffix(".safetensors") for path in self._checkpoints.glob("*.json")}
        # A deposed leader may free its copy during its last step. The real trainer passes over such a copy too.
        if copied is not None and Path(copied.path).exists() and Path(copied.path).read_bytes().strip().isdigit():
            saved[protocol.checkpoint_paths(self._checkpoints, copied.manifest.version)[0].stem] = Path(copied.path)
        return int(saved[max(saved)].read_text()) if saved else 0

    def _save(self, request: learning.Checkpoint, version: Version, num_steps: int) -> learning.Checkpointed:
        on_disk, path = protocol.checkpoint_paths(self._checkpoints, version)
        data = Path(request.path or on_disk)
        on_disk.parent.mkdir(parents=True, exist_ok=True)
        num_bytes = CHECKPOINT_SIZE_RATIO * len(self._weights) if self._pace.has_large_checkpoints else 0
        data.write_text(str(num_steps).ljust(num_bytes))
        manifest = protocol.CheckpointInfo(1, version, on_disk.name, protocol.hash_of(data), 0.0)
        if not request.path:
            path.write_bytes(msgspec.json.encode(manifest))
        return learning.Checkpointed(request.id, version, protocol.CheckpointFile(manifest, str(data)))

    def _evidence(self, group: Group, has_weights: bool) -> tuple[float, ...]:
        """Compare with what the scripted engine would have sampled. Under other weights, honest completions look odd too."""
        if not has_weights:
            return (0.5,) * len(group.trajectories)
        evidence, swarm = [], self._recipe.swarm_id
        for place, trajectory in enumerate(group.trajectories):
            numbers = place_of(numbers_of(swarm, group, place))
            drawn = complete(group.prompt_ids, group.sampling, group.versions[0].step, (*numbers, place))
            first_turn = trajectory.completion.token_ids[: turn_lengths(trajectory.completion.segments)[0]]
            evidence.append(-1.0 if drawn.token_ids == first_turn else 5.0)
        return tuple(evidence)

    def _check_finite(self) -> None:
        if self.has_nan_gradients:
            raise P2prlError(f"{OWN_FAULT}: the gradient is not finite")

    def _restore(self, request: learning.Train) -> StepReport:
        self._weights = read_version(Path(request.restored.path))
        self._num_steps = 0
        return self._report(request.step, request.snapshot)

    def _step(self, step: StepInput, snapshot: str) -> StepReport:
        self._weights = weights_of(self._weights, step.parent, step.term, step.group_ids)
        num_bytes = self._pace.delta_bytes
        self._weights = blake3(self._weights).digest(length=num_bytes) + self._weights[num_bytes:]
        return self._report(step, snapshot)

    def _report(self, step: StepInput, snapshot: str) -> StepReport:
        ages = [age for ages in step.ages for age in ages]
        rewards = [trajectory.reward for group in step.groups for trajectory in group.trajectories]
        num_tokens = sum(len(each.completion.token_ids) for group in step.groups for each in group.trajectories)
        state_hash = write_version(Path(snapshot), self._weights, fill_state)
        metrics = {"age_mean": sum(ages) / len(ages), "age_max": max(ages), "reward_mean": sum(rewards) / len(rewards)}
        metrics["equal_reward_groups"] = sum(not group.has_advantage for group in step.groups)
        metrics["tokens"] = num_tokens
        metrics["lr"] = self._recipe.learner.highest_rate * step.rate_share
        if step.term > step.parent.term > 0:
            metrics["optimiser_steps"] = self._num_steps
        return StepReport(
            version=Version(step.term, step.parent.step + 1, state_hash),
            path=snapshot,
            contents=(),
            on_policy_ess=1.0,
            metrics=metrics,
            num_answers=len(rewards),
            num_tokens=num_tokens,
            wall_s=self._step_s(step),
            log_ratios=log_ratios(step),
            fresh_ess={"": (0.0, 1.0, 1.0, 1)},
        )


def base_weights(pace: Pace) -> bytes:
    return bytes(max(WEIGHTS_BYTES, 4 * pace.delta_bytes, pace.state_bytes))


def log_ratios(step: StepInput, lies: bool = False) -> tuple[tuple[float, ...], ...]:
    """Return the log ratios of honest workers. A liar's would frame them."""
    return tuple((30.0 * lies,) * len(group.trajectories) for group in step.groups)


def _digest(group_ids: Sequence[Hash]) -> bytes:
    return blake3(b"".join(group_ids)).digest()


def _read_part(path: str) -> bytes:
    return bytes(split_partial(memoryview(Path(path).read_bytes()))[1][: len(_WRONG)])


def _check_parts(step: StepInput) -> None:
    """As in the real trainer, a wrong gradient passes: only a recomputation finds it."""
    ids = iter(step.group_ids)
    for part in step.parts:
        if _read_part(part.path) not in (_WRONG, _digest([*itertools.islice(ids, part.num_groups)])):
            raise BadPartials({0: "it is of other groups"})


def weights_of(before: bytes, parent: Version, term: int, group_ids: Sequence[Hash]) -> bytes:
    """The bytes of the version that a step gives."""
    seed = blake3(b"p2prl simulated version\0" + b"%d,%d," % (term, parent.step) + parent.hash + b"".join(group_ids))
    drawn, after = seed.digest(length=4 * NUM_CHANGED), bytearray(before)
    for place, value in struct.iter_unpack("<H2s", drawn):
        at = 2 * (place % (len(after) // 2))
        after[at : at + 2] = value
    return bytes(after)


def write_version(path: Path, weights: bytes, write: Callable[..., Hash] = write_payloads) -> Hash:
    """A weights file of one tensor; its state hash."""
    return write(path, [Payload("policy", (len(weights) // 2,), lambda: memoryview(weights))])


def read_version(path: Path) -> bytes:
    with open_state(path) as ((place,), data):
        return data[place.begin : place.end]


class ScriptedEnvironment:
    """Implements `node.ports.EnvironmentPort` with the real judge over additions, without the child around it."""

    def __init__(self, pace: Pace, environment: Environment | None = None, has_reward_code: bool = False) -> None:
        self._pace, tokenizer = pace, CharTokenizer()
        environment = environment or Addition("simulated")
        self._scorer = Scorer(environment, tokenizer, _unlimited, prompts=PromptRules(has_reward_code=has_reward_code))
        self._grader = Scorer(environment, tokenizer, _unlimited)
        self.num_scored = 0
        self.pays: Callable[[float], float] = lambda reward: 20 * reward - 5  # this node's judge
        self.bad_judges: Sequence[BadJudge] = ()
        self.own_faults: Sequence[OwnFaultKind] = ()
        self._tokenizer, self._environment = tokenizer, environment
        self.ready: Ready | None = None

    async def start(self) -> Ready:
        tokenizer = self._tokenizer
        self.ready = Ready(tokenizer.hash, self._environment.version, None, tokenizer.stop_ids, tokenizer.pad_id)
        return self.ready

    async def prompts(self, indices: Sequence[int]) -> tuple[Prompt, ...]:
        await asyncio.sleep(self._pace.judge_s)
        return tuple(self._scorer.prompt(index) for index in indices)

    async def prompt_text(self, group: Group) -> str:
        return (await self.prompts([group.prompt_index]))[0].text

    async def turns(self, items: Sequence[TurnItem]) -> tuple[tuple[int, ...], ...]:
        return tuple(map(self._scorer.turn, items))

    async def references(self, indices: Sequence[int]) -> tuple[str, ...]:
        return tuple(map(self._scorer.reference, indices))

    async def texts(self, parts: Sequence[tuple[int, ...]]) -> tuple[str, ...]:
        return self._scorer.texts(parts)

    async def score_groups(self, groups: Sequence[Group]) -> tuple[ScoringResult, ...]:
        results = await self.score_items(tuple(map(scoring_item_of, groups)))
        if "grader" in self.own_faults:
            return tuple(zero_rewards(len(group.trajectories), OWN_FAULT) for group in groups)
        return results

    async def score_items(self, items: tuple[ScoringItem, ...]) -> tuple[ScoringResult, ...]:
        await asyncio.sleep(self._pace.judge_s)
        return tuple(self._scorer.check(item) for item in items)

    num_reward_slots = RewardSection().concurrency
    cpu_s = 0.0

    async def run_reward_code(self, item: ScoringItem) -> GroupScores:
        """Stand in for reward code that usually pays -5 or 15."""
        await asyncio.sleep(self._pace.judge_s + sum(fault.call_s for fault in self.bad_judges))
        self.num_scored += 1
        if "judge" in self.own_faults:
            return unscored(len(item.completions), 1, f"{OWN_FAULT}: f raised OSError: 401")
        if any(fault.fails(item.index) for fault in self.bad_judges):
            return unscored(len(item.completions), 1, "f raised OSError: 503")
        values = [(self.pays(reward),) for reward in self._grader.check(item).rewards]
        return combine(values, [""] * len(values), [1.0])

    async def encode_demonstrations(self, lines, rules):
        return tuple(self._scorer.demonstrations.encode_all(lines, rules))

    async def open_episodes(self, index: int, size: int, seed: int, step: int) -> Any:
        raise P2prlError("this recipe has no tools; see `scripted_tools`")

    async def stop(self) -> None:
        pass


def _unlimited[T](work: Callable[[], T]) -> T:
    """Our own environment needs no guard."""
    return work()
