"""One model through the turns of one GPU for both, in the very processes of a node; for `gpu_check`.

In: a model's folder, a `Case`. Out: times, and planned and used memory. Raises `Wrong` where a result is.

The engine draws groups, sleeps in mid-answer while the learner makes a step and publishes, and goes on with the new weights.
A second step trains on these answers, which shows whether the engine woke with the learner's weights.
A recovery and a warm start follow, neither of which may leave more on the card than a step does.
"""

import asyncio
import contextlib
import os
import time
from collections.abc import AsyncIterator, Iterator
from functools import partial
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch

from benchmarks.recipes import plain_recipe
from p2prl import engines
from p2prl.config import NodeConfig
from p2prl.models.load import ROUNDED, ModelFiles, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import find_shape
from p2prl.planning.engine import SHARE, Plan
from p2prl.planning.machine import GPU_OVERHEAD, USUAL_LENGTH, plan_node
from p2prl.planning.trainer import MicroBatchSize, learner_memory_use
from p2prl.recipe import Recipe
from p2prl.recipe.presets import HUB_OBJECTIVE
from p2prl.recipe.sections import ModelSection, ObjectiveSection, SamplingSection
from p2prl.records import Group, Trajectory, Version
from p2prl.rollout import messages
from p2prl.rollout.engine_client import GpuEngines, child_environ, engine_child
from p2prl.runtime.accelerator import gpus
from p2prl.runtime.children import Child
from p2prl.step_records import DeltaBase, Episode, StepInput, StepReport
from p2prl.trainer import protocol as learning
from p2prl.versions.chain.publish_plan import DELTA
from p2prl.versions.deltas import delta
from p2prl.versions.publish import write_contents
from p2prl.versions.transfer.partial import content_path

GROUPS, GROUP_SIZE, PROMPT_TOKENS, PASS_TOKENS = 8, 8, 64, 2048
START_S, STEP_S = 600.0, 900.0
MAX_LOG_RATIO = 0.05  # of a token in the mean, between learner and engine
SUPERVISED_STEPS = 4
MAX_LEFT_BYTES = 256 * 2**20  # Kernels that are loaded late take some memory too.
MAKER = "12D3KooW" + "A" * 44

SMALL = "small card"  # the engine in int8, the learner's base in 4 bits
CROWDED = "crowded"  # another program has half of the GPU when the engine starts, and most of it in the learner's turn
OPTIONS = "options"  # dictated draws, exact score norms
UPLOADS = "uploads"  # LoRA's base model does not stay on the card, although it would fit
CHECKPOINTS = "checkpointing"  # The trainer has no room for a whole completion.
SEVERAL = "several GPUs"  # each has an engine, and all learn together
SPLIT = "split engine"  # the model lies on several GPUs, since none has room for it


class Case(NamedTuple):
    engine: str
    training: str
    special: str = ""


class Wrong(Exception):
    """Everything ran, but a result is wrong."""


class Turn:
    def __init__(self, case: Case, model: Path, answer_tokens: int, folder: Path, log: IO[bytes]) -> None:
        """Convert the model, which blocks. `folder` is for this turn alone."""
        self._case, self._folder, self._cache = case, folder, model.parent / "models"
        source, self._threads = f"folder:{model}{ROUNDED * (case.special == SMALL)}", os.cpu_count() or 1
        self._files = prepare(source, self._cache, lambda _: None)
        self._recipe, self._shape = recipe_of(source, self._files, case, answer_tokens), find_shape(source, self._cache)
        used = {"gpus": "all"} if case.special == SEVERAL else {}
        config = NodeConfig.model_validate({"rollout": {"engine": case.engine, **used}, "learner": used})
        self.plan = plan_node(config, self._recipe, self._shape)
        places = [[name] for name in gpus()] if case.special == SEVERAL else []
        children = [engine_child(self._threads, log, place) for place in places]
        self._engine = GpuEngines(children) if children else engine_child(self._threads, log)
        self._engine.on_notice, self._engine_plan = self._hear, Plan()
        environ = child_environ(self._threads) | learning.ENVIRON
        self._learner = Child("p2prl.trainer.process", (), learning.Reply, environ=environ, stderr=log)
        self._found: dict[str, Any] = {}

    async def run(self) -> dict[str, Any]:
        """Return what was measured."""
        found, base, before = self._found, Version(0, 0, self._files.hash), used_bytes()
        try:
            drawn = await self._first_answers(base)
            await self._start_learner()
            waiting = asyncio.create_task(self._draw(base, 1))
            await asyncio.sleep(0.1 * found["draw_s"])
            found["sleep_s"], _ = await timed(self._engine.request(messages.Sleep, timeout_s=STEP_S))
            with crowded(self._quarter_pass_bytes()) if self._case.special == CROWDED else contextlib.nullcontext():
                first = await self._step(drawn, 0, DeltaBase(base, str(self._files.weights)))
            await self._load(Path(first.path), first.version)
            kept = await waiting
            if isinstance(kept, messages.Outdated):  # it had not begun
                kept = await self._draw(first.version, 1)
            await self._engine.request(messages.Sleep, timeout_s=STEP_S)
            async with watched(before, found, "learner_used"):
                second = await self._step(kept, 1, DeltaBase(first.version, first.path))
            found["wake_s"], _ = await timed(self._load(Path(second.path), second.version))
            await self._engine.request(messages.Sleep, timeout_s=STEP_S)
            await self._recover_and_imitate(kept, second.version, DeltaBase(first.version, first.path))
        finally:
            await asyncio.gather(self._engine.stop(), self._learner.stop())
        return found | self._of_step(second) | {"versions_in_answers": len(kept.versions)}

    async def _first_answers(self, base: Version) -> messages.Generated:
        case, found, recipe = self._case, self._found, self._recipe
        setup = messages.Setup(
            recipe.model.source, str(self._cache), (), 0, self._threads, engine=case.engine, sleeps=True,
            lora=lora_of(recipe), group_size=GROUP_SIZE, max_new_tokens=recipe.max_completion_tokens,
            dtype="int8" if case.special == SMALL else "auto", splits=case.special == SPLIT,
            dictated=case.special == OPTIONS,
            may_keep_base=bool(self.plan.kept_bytes) and not case.special, trainer_bytes=self.plan.kept_bytes,
            num_groups=GROUPS,
        )  # fmt: skip
        rooms = {
            CROWDED: self.plan.hardware.machine.free_bytes // 2,
            SPLIT: int((self._files.weights.stat().st_size + 2 * engines.GIB) / SHARE["cuda"]),
        }
        with crowded(rooms[case.special]) if case.special in rooms else contextlib.nullcontext():
            async with watched(used_bytes(), found, "engine_used"):
                found["start_s"], _ = await timed(self._engine.start(setup, timeout_s=START_S))
                await self._load(self._files.weights, base)
                found["probe_s"], _ = await timed(self._probe(base))
                found["draw_s"], drawn = await timed(self._draw(base, 0))
        found |= {"drawn_tokens_s": drawn.num_tokens / found["draw_s"], "engine_planned": self._engine_bytes()}
        return drawn

    def _hear(self, notice: object) -> None:
        if isinstance(notice, messages.Planned):
            self._engine_plan, self._found["engine_plan"] = notice.plan, str(notice.plan)

    def _engine_bytes(self) -> int:
        """Return the engine's planned memory. Of its cache, transformers takes only what these answers fill."""
        plan, tokens = self._engine_plan, GROUPS * GROUP_SIZE * (PROMPT_TOKENS + self._recipe.max_completion_tokens)
        filled = min(1.0, tokens / plan.batch_tokens) if plan.engine == engines.TRANSFORMERS.name else 1.0
        overhead = engines.find(plan.engine).on[plan.device].overhead_bytes
        return plan.weights_bytes + plan.base_bytes + int(filled * plan.cache_bytes) + overhead

    def _quarter_pass_bytes(self) -> int:
        parts = learner_memory_use(self._shape, self._recipe.learner, PASS_TOKENS // 4)
        return parts.total - parts.optimiser + GPU_OVERHEAD  # the optimiser waits in RAM

    async def _load(self, weights: Path, version: Version) -> None:
        await self._engine.request(lambda number: messages.Load(number, str(weights), version), timeout_s=STEP_S)

    async def _probe(self, base: Version) -> None:
        """Compare the engine with plain transformers, which also compiles its decoding step."""
        path = str(self._files.weights)
        probed = await self._engine.request(lambda number: messages.Probe(number, path, base), timeout_s=START_S)
        if probed.note:
            raise Wrong(probed.note)

    async def _draw(self, version: Version, seed: int) -> Any:
        given = version, prompts_of(seed), GROUP_SIZE, self._recipe.sampling.record(), seed
        return await self._engine.request(lambda number: messages.Generate(number, *given), timeout_s=STEP_S)

    async def _start_learner(self) -> None:
        recipe, cache = self._recipe.model_dump_json(by_alias=True), str(self._cache)
        checkpoints = str(self._folder / "checkpoints")
        num_ranks = 0 if self._case.special == SEVERAL else 1
        pass_tokens = PROMPT_TOKENS if self._case.special == CHECKPOINTS else self.plan.pass_limit
        limits = {"pass_tokens": pass_tokens, "num_ranks": num_ranks}
        setup = learning.Setup(recipe, cache, checkpoints, self._threads, shares_gpu=True, **limits)
        self._found["learner_device"] = (await self._learner.start(setup, timeout_s=START_S)).device

    async def _step(self, drawn: messages.Generated, seed: int, parent: DeltaBase) -> StepReport:
        """Train on answers with made-up rewards, and check the result."""
        groups = groups_of(drawn, seed, self._recipe)
        ids = tuple(bytes([row]) * 32 for row in range(len(groups)))
        ages = (tuple(parent.version.step - each.step for each in drawn.versions),) * len(groups)
        bases = (parent,) if self._case.training == "full" or parent.version.step else ()
        given = StepInput(groups, ids, ages, parent.version, 1, 1.0)
        snapshot = self._folder / f"snapshot{parent.version.step + 1}"
        reply = await self._learner.request(
            lambda number: learning.Train(number, given, str(snapshot)), timeout_s=STEP_S
        )
        if not isinstance(reply, learning.Trained):
            raise Wrong(f"the step failed: {reply.message}")
        self._found["end_turn_s"], _ = await timed(self._end_turn())
        check_step(reply.report, self._recipe.max_completion_tokens)
        written = await asyncio.to_thread(
            write_contents, snapshot, reply.report.version.hash, self._folder / "blobs", bases, False, self._threads
        )
        for content in written.contents:
            if content.kind == DELTA:  # of changes that were found on the GPU; raises unless it gives the version
                path, again = content_path(self._folder / "blobs", content.content_hash), self._folder / f"again{seed}"
                await asyncio.to_thread(
                    delta.apply, Path(parent.path), [path], again, expected=reply.report.version.hash
                )
        return reply.report

    async def _recover_and_imitate(self, drawn: messages.Generated, version: Version, earlier: DeltaBase) -> None:
        """A step follows each of the two, since a new optimiser takes its memory only then."""
        groups = groups_of(drawn, 1, self._recipe)[:1]
        before = used_bytes()

        async def train(parent: Version, restored: DeltaBase | None = None) -> Version:
            ages = (tuple(parent.step - each.step for each in drawn.versions),)
            given = StepInput(groups, (bytes(32),), ages, parent, 1, 1.0)
            snapshot = str(self._folder / f"snapshot{parent.step + 1}")
            request = partial(learning.Train, step=given, snapshot=snapshot, restored=restored)
            reply = await self._learner.request(request, timeout_s=STEP_S)
            if not isinstance(reply, learning.Trained):
                raise Wrong(f"the step failed: {reply.message}")
            await self._end_turn()
            Path(snapshot).unlink(missing_ok=True)
            if any(used > before[gpu] + MAX_LEFT_BYTES for gpu, used in used_bytes().items()):
                raise Wrong("the trainer leaves more on the card after a recovery or a warm start")
            return reply.report.version

        restored = await train(version, earlier)
        if restored.hash != earlier.version.hash:
            raise Wrong("a recovery gave other weights than the earlier ones")
        parent = await train(restored)
        episodes = tuple(Episode(prompt[:32], (prompt[32:],)) for prompt in prompts_of(2))
        imitate = partial(learning.Imitate, parent=parent, term=1, episodes=episodes, rate=1e-5)
        for number in range(SUPERVISED_STEPS - 1):  # The time is that of a step in the middle.
            asked = self._learner.request(partial(imitate, number=number), timeout_s=STEP_S)
            self._found["supervised_s"], _ = await timed(asked)
        last = partial(imitate, number=SUPERVISED_STEPS - 1, snapshot=str(self._folder / "imitated"))
        imitated = await self._learner.request(last, timeout_s=STEP_S)
        await self._end_turn()
        await train(imitated.version)

    async def _end_turn(self) -> None:
        end_turn = partial(learning.EndTurn, keeps_base=bool(self._engine_plan.base_bytes))
        await self._learner.request(end_turn, timeout_s=STEP_S)

    def _of_step(self, report: StepReport) -> dict[str, Any]:
        passes = MicroBatchSize(self._folder / "checkpoints", self._found["learner_device"], self.plan.pass_tokens)
        return {name: report.metrics[name] for name in ("gradient_s", "optim_s", "publish_s", "loss", "ess_ratio")} | {
            "learned_tokens_s": report.num_tokens / report.metrics["gradient_s"],
            # The last two terms are what a sleeping engine leaves.
            "learner_planned": self.plan.learner_memory.total + GPU_OVERHEAD + self._engine_plan.base_bytes,
            "kept_bytes": self._engine_plan.base_bytes,
            # These completions have their full length.
            "draw_planned_s": self.plan.draw_s / USUAL_LENGTH,
            "step_planned_s": (self.plan.learn_s - self.plan.turn_s) / USUAL_LENGTH
            + self.plan.turn_s
            - self.plan.load_s,
            "wake_planned_s": self.plan.load_s,
            "step_s": report.wall_s,
            "pass_tokens": passes.tokens,
            "log_ratio": mean_log_ratio(report),
        }


def recipe_of(source: str, files: ModelFiles, case: Case, answer_tokens: int) -> Recipe:
    recipe, _ = plain_recipe("addition")
    learner = {
        "training": case.training, "compute": "bfloat16", "micro_batch_tokens": PASS_TOKENS, "learning_rate": 1e-6,
        "groups_per_step": GROUPS, "lora": recipe.learner.lora.model_copy(update={"rank": 4}),
    }  # fmt: skip
    with_norms = recipe.objective.model_copy(update={"baseline": "min_variance"})
    return recipe.model_copy(
        update={
            "model": ModelSection(source=source, hash=files.hash.hex()),
            "sampling": SamplingSection(group_size=GROUP_SIZE, max_new_tokens=answer_tokens),
            "objective": with_norms if case.special == OPTIONS else ObjectiveSection.model_validate(HUB_OBJECTIVE),
            "learner": recipe.learner.model_copy(update=learner),
        }
    )


def prompts_of(seed: int) -> tuple[tuple[int, ...], ...]:
    return tuple(tuple(3 + (seed + row + place) % 250 for place in range(PROMPT_TOKENS)) for row in range(GROUPS))


def groups_of(drawn: messages.Generated, seed: int, recipe: Recipe) -> tuple[Group, ...]:
    return tuple(
        Group(
            worker=MAKER, counter=row, environment="none", environment_version="", tokenizer_hash=bytes(32),
            prompt_index=row, prompt_ids=prompt, versions=drawn.versions,
            trajectories=tuple(Trajectory(answer, float(number % 2)) for number, answer in enumerate(answers)),
            sampling=recipe.sampling.record(), engine="", made_at=0.0,
        )
        for row, (prompt, answers) in enumerate(zip(prompts_of(seed), drawn.completions, strict=True))
    )  # fmt: skip


def mean_log_ratio(report: StepReport) -> float:
    return sum(abs(ratio) for group in report.log_ratios for ratio in group) / report.num_tokens


def check_step(report: StepReport, answer_tokens: int) -> None:
    """Raise `Wrong` unless the step was made, of all tokens, which the learner finds as likely as the engine did."""
    if report.metrics["skipped"] or not report.metrics["grad_norm"]:
        raise Wrong(f"the step has no usable gradient: its norm is {report.metrics['grad_norm']}")
    if report.num_tokens != (wanted := GROUPS * GROUP_SIZE * answer_tokens):
        raise Wrong(f"answers were lost: the step has {report.num_tokens} of {wanted} tokens")
    if (ratio := mean_log_ratio(report)) > MAX_LOG_RATIO:
        raise Wrong(f"engine and learner have different weights: their log-probs differ by {ratio:.2g} a token")


async def timed(work: Any) -> tuple[float, Any]:
    began = time.perf_counter()
    result = await work
    return time.perf_counter() - began, result


def used_bytes() -> dict[str, int]:
    """Return what all processes use of each GPU."""
    memory = (torch.cuda.mem_get_info(index) for index in range(torch.cuda.device_count()))
    return {str(index): total - free for index, (free, total) in enumerate(memory)}


@contextlib.asynccontextmanager
async def watched(before: dict[str, int], found: dict[str, Any], key: str) -> AsyncIterator[None]:
    """Within, keep in `found[key]` the most that any GPU holds more than `before`."""

    async def watch() -> None:
        while True:
            now = await asyncio.to_thread(used_bytes)
            found[key] = max([found[key], *(now[name] - before[name] for name in now.keys() & before.keys())])
            await asyncio.sleep(0.2)

    found[key] = 0
    task = asyncio.create_task(watch())
    try:
        yield
    finally:
        task.cancel()


@contextlib.contextmanager
def crowded(room_bytes: int) -> Iterator[None]:
    """Within, this process holds all but `room_bytes` of each GPU, as another program would."""
    held = []
    for gpu in range(torch.cuda.device_count()):
        free_bytes, _ = torch.cuda.mem_get_info(gpu)
        held.append(torch.empty(max(0, free_bytes - room_bytes), dtype=torch.uint8, device=f"cuda:{gpu}"))
    try:
        yield
    finally:
        held.clear()
        torch.cuda.empty_cache()
