"""One model through the turns of a GPU without room for both, in the very processes of a node.

The engine samples groups, sleeps in mid-completion while the trainer makes a step, and goes on with the new weights. A second
step trains on these completions, which shows whether the engine woke with the trainer's weights. A recovery and a warm start
follow, neither of which may leave more on the card than a step does.
"""

import asyncio
import contextlib
import os
from functools import partial
from pathlib import Path
from typing import NamedTuple

import torch

from benchmarks.gpu.process_arms import WORKER
from p2prl.models.load import ROUNDED, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.planning.engine import SHARE
from p2prl.records import Group, Trajectory, Version
from p2prl.rollout import messages
from p2prl.rollout.engine_client import GpuEngines, child_environ, engine_child
from p2prl.runtime.accelerator import gpus
from p2prl.runtime.children import Child
from p2prl.step_records import DeltaBase, Episode, StepInput
from p2prl.trainer import protocol as learning
from p2prl.versions.chain.publish_plan import DELTA
from p2prl.versions.deltas import delta
from p2prl.versions.publish import write_contents
from p2prl.versions.transfer.partial import content_path

GROUP_SIZE = 4
TIMEOUT_S = 600.0
MAX_LOG_RATIO = 0.05  # of a token in the mean, between trainer and engine
MAX_LEFT_BYTES = 256 * 2**20  # Kernels that are loaded late take some memory too.

SMALL = "small card"  # the engine in int8, the trainer's base in 4 bits
CROWDED = "crowded"  # Another program has half of the GPU when the engine starts.
OPTIONS = "options"  # verifiable sampling, exact score norms
CHECKPOINTS = "checkpointing"  # The trainer has no room for a whole completion.
SEVERAL = "several GPUs"  # Each has an engine, and all learn together.
SPLIT = "split engine"  # The model lies on several GPUs, since none has room for it.


class Case(NamedTuple):
    engine: str
    training: str
    special: str = ""


class Turn:
    def __init__(self, case, work, model, folder, log):
        self._case, self._work, self._folder, self._cache = case, work, folder, model.parent / "models"
        source = f"folder:{model}{ROUNDED * (case.special == SMALL)}"
        self._threads = min(4, os.cpu_count() or 1)
        self._files = prepare(source, self._cache, lambda _: None)
        recipe = work.recipe(source, self._files.hash)
        changes = {"learner": recipe.learner.model_copy(update={"training": case.training})}
        if case.special == OPTIONS:
            changes["objective"] = type(recipe.objective)(name="gepo_vcpo", baseline="min_variance")
        self._recipe = recipe.model_copy(update=changes)
        children = [engine_child(self._threads, log, [name]) for name in gpus() if case.special == SEVERAL]
        self._engine = GpuEngines(children) if children else engine_child(self._threads, log)
        environ = child_environ(self._threads) | learning.ENVIRON
        self._trainer = Child("p2prl.trainer.process", (), learning.Reply, environ=environ, stderr=log)

    async def run(self):
        base = Version(0, 0, self._files.hash)
        try:
            await self._start_engine(base)
            await self._start_trainer()
            sampled = await self._sample(base, 0)
            waiting = asyncio.create_task(self._sample(base, 1))
            await asyncio.sleep(0.1 * sampled.wall_s)
            await self._ask_engine(messages.Sleep)
            first = await self._step(sampled, 0, DeltaBase(base, str(self._files.weights)))
            await self._load(first.path, first.version)
            kept = await waiting
            if isinstance(kept, messages.Outdated):  # It had not begun.
                kept = await self._sample(first.version, 1)
            await self._ask_engine(messages.Sleep)
            second = await self._step(kept, 1, DeltaBase(first.version, first.path))
            await self._recover_and_imitate(kept, second.version, DeltaBase(first.version, first.path))
        finally:
            await asyncio.gather(self._engine.stop(), self._trainer.stop())

    async def _ask_engine(self, make):
        return await self._engine.request(make, timeout_s=TIMEOUT_S)

    async def _ask_trainer(self, make):
        return await self._trainer.request(make, timeout_s=TIMEOUT_S)

    async def _start_engine(self, base):
        case, recipe = self._case, self._recipe
        setup = messages.Setup(
            recipe.model.source, str(self._cache), (), 0, self._threads, engine=case.engine, sleeps=True,
            lora=lora_of(recipe), group_size=GROUP_SIZE, max_new_tokens=recipe.max_completion_tokens,
            dtype="int8" if case.special == SMALL else "auto", splits=case.special == SPLIT,
            dictated=case.special == OPTIONS, max_batch_tokens=2**14,
        )  # fmt: skip
        split_bytes = int((self._files.weights.stat().st_size + 2**31) / SHARE["cuda"])
        with crowded({CROWDED: lambda free: free // 2, SPLIT: lambda _: split_bytes}.get(case.special)):
            await self._engine.start(setup, timeout_s=TIMEOUT_S)
            await self._load(self._files.weights, base)
            probed = await self._ask_engine(lambda number: messages.Probe(number, str(self._files.weights), base))
        assert not probed.note

    async def _start_trainer(self):
        setup = learning.Setup(
            self._recipe.model_dump_json(by_alias=True), str(self._cache), str(self._folder / "checkpoints"), self._threads,
            shares_gpu=True, pass_tokens=64 * (self._case.special == CHECKPOINTS),
            num_ranks=int(self._case.special != SEVERAL),
        )  # fmt: skip
        await self._trainer.start(setup, timeout_s=TIMEOUT_S)

    async def _load(self, weights, version):
        await self._ask_engine(lambda number: messages.Load(number, str(weights), version))

    def _prompts(self, seed):
        return tuple(map(tuple, self._work.prompts()[seed :: 1000 // self._work.num_groups][: self._work.num_groups]))

    async def _sample(self, version, seed):
        given = version, self._prompts(seed), GROUP_SIZE, self._recipe.sampling.record(), seed
        return await self._ask_engine(lambda number: messages.Generate(number, *given))

    async def _train(self, sampled, seed, parent, restored=None):
        """Train on completions with made-up rewards."""
        groups = tuple(
            Group(
                worker=WORKER, counter=row, environment="none", environment_version="", tokenizer_hash=bytes(32),
                prompt_index=row, prompt_ids=prompt, versions=sampled.versions,
                trajectories=tuple(Trajectory(each, float(number % 2)) for number, each in enumerate(completions)),
                sampling=self._recipe.sampling.record(), engine="", made_at=0.0,
            )
            for row, (prompt, completions) in enumerate(zip(self._prompts(seed), sampled.completions, strict=True))
        )  # fmt: skip
        ages = (tuple(parent.step - each.step for each in sampled.versions),) * len(groups)
        given = StepInput(groups, tuple(bytes([row]) * 32 for row in range(len(groups))), ages, parent, 1, 1.0)
        snapshot = str(self._folder / f"snapshot{parent.step + 1}")
        reply = await self._ask_trainer(partial(learning.Train, step=given, snapshot=snapshot, restored=restored))
        await self._ask_trainer(learning.EndTurn)
        assert not [note.text for note in reply.notes if note.is_warning]
        return reply.report

    async def _step(self, sampled, seed, parent):
        report = await self._train(sampled, seed, parent.version)
        assert report.metrics["grad_norm"] and not report.metrics["skipped"]
        assert report.num_tokens == self._work.num_groups * GROUP_SIZE * self._work.max_tokens, "completions were lost"
        mean_ratio = sum(abs(ratio) for group in report.log_ratios for ratio in group) / report.num_tokens
        assert mean_ratio <= MAX_LOG_RATIO, "engine and trainer have different weights"
        bases = (parent,) if self._case.training == "full" or parent.version.step else ()
        blobs = self._folder / "blobs"
        for content in write_contents(
            Path(report.path), report.version.hash, blobs, bases, False, self._threads
        ).contents:
            if content.kind == DELTA:  # This raises unless the changes give the version.
                changes = [content_path(blobs, content.content_hash)]
                delta.apply(Path(parent.path), changes, self._folder / f"again{seed}", expected=report.version.hash)
        return report

    async def _recover_and_imitate(self, sampled, version, earlier):
        """A step follows each of the two, since a new optimiser takes its memory only then."""
        before = used_bytes()
        restored = (await self._train(sampled, 1, version, earlier)).version
        assert restored.hash == earlier.version.hash
        parent = (await self._train(sampled, 1, restored)).version
        episodes = tuple(Episode(prompt[:4], (prompt[4:],)) for prompt in self._prompts(2))
        imitate = partial(learning.Imitate, parent=parent, term=1, episodes=episodes, rate=1e-5)
        await self._ask_trainer(partial(imitate, number=0))
        imitated = await self._ask_trainer(partial(imitate, number=1, snapshot=str(self._folder / "imitated")))
        await self._ask_trainer(learning.EndTurn)
        await self._train(sampled, 1, imitated.version)
        assert used_bytes() <= before + MAX_LEFT_BYTES, "the trainer leaves more on the card than after a step"


def used_bytes():
    """Return what all processes use of all GPUs."""
    return sum(total - free for free, total in map(torch.cuda.mem_get_info, range(torch.cuda.device_count())))


@contextlib.contextmanager
def crowded(room_of):
    """Within, this process leaves only `room_of(free bytes)` of each GPU, as another program would."""
    held = []
    for gpu in range(torch.cuda.device_count() if room_of else 0):
        free_bytes, _ = torch.cuda.mem_get_info(gpu)
        held.append(torch.empty(max(0, free_bytes - room_of(free_bytes)), dtype=torch.uint8, device=f"cuda:{gpu}"))
    try:
        yield
    finally:
        held.clear()
        torch.cuda.empty_cache()
