"""A node's trainer alone, and its engine alone."""

import asyncio
import itertools
import math
import random
import struct
import sys
import tempfile
import time
from pathlib import Path
from statistics import fmean, median

import torch

from benchmarks.gpu.arm import Arm, Figures
from benchmarks.gpu.workload import END, GROUP_SIZE, PAD, RANK, Workload
from p2prl.config import NodeConfig
from p2prl.models import architecture
from p2prl.models.load import ModelFiles, prepare
from p2prl.models.lora import HALVES, find_targets
from p2prl.models.tensors import write_tensors
from p2prl.recipe import Recipe
from p2prl.records import Completion, Group, Segment, Trajectory, Version
from p2prl.rollout import messages
from p2prl.rollout.engine_client import EngineClient, engine_child
from p2prl.rollout.group_sampler import batch_limits
from p2prl.runtime.paths import Home
from p2prl.step_records import StepInput, StepReport
from p2prl.trainer import process, protocol
from p2prl.trainer.server import reply_to

THREADS = 4
TIMED_STEPS = 3
VERSION_S = 10.0
WORKER = "12D3KooW" + "A" * 44


def _prepared(arm: Arm, **sampling: object) -> tuple[Home, ModelFiles, Recipe]:
    home = Home.locate(tempfile.mkdtemp(dir=arm.folder))
    home.create()
    source = f"folder:{arm.model}"
    files = prepare(source, home.models, lambda _: None)
    return home, files, arm.workload.recipe(source, files.hash, **sampling)


def made_up_step(work: Workload, recipe: Recipe, parent: Version) -> StepInput:
    """Return a batch with the lengths that the workload's model gives."""
    dice = random.Random(parent.step)

    def completion() -> Completion:
        length = min(work.max_tokens, 1 + int(dice.expovariate(work.end_chance)))
        tokens = tuple(dice.choices(range(END + 1, work.vocabulary), k=length))
        return Completion(tokens, struct.pack("<f", -12.0) * length, (Segment(0, length),), "stop")

    groups = tuple(
        Group(
            worker=WORKER, counter=row, environment="none", environment_version="", tokenizer_hash=bytes(32),
            prompt_index=row, prompt_ids=tuple(dice.choices(range(END + 1, work.vocabulary), k=work.prompt_tokens)),
            versions=(parent,), sampling=recipe.sampling.record(), engine="", made_at=0.0,
            trajectories=tuple(Trajectory(completion(), float(number % 2)) for number in range(GROUP_SIZE)),
        )
        for row in range(work.num_groups)
    )  # fmt: skip
    return StepInput(
        groups, tuple(bytes([row]) * 32 for row in range(len(groups))), ((0,),) * len(groups), parent, 1, 1.0
    )


def trainer(arm: Arm) -> Figures:
    """Time whole steps, up to the new version's file. Each option is a further size of micro-batches to time."""
    home, _, recipe = _prepared(arm)
    began = time.monotonic()
    setup = protocol.Setup(recipe.model_dump_json(by_alias=True), str(home.models), str(home.checkpoints), THREADS)
    served, ready = process.start(setup)
    notes = [note.text for note in ready.notes]
    lengths: list[int] = []
    served.policy.module.register_forward_pre_hook(
        lambda _, __, given: lengths.append(given["input_ids"].numel()), with_kwargs=True
    )

    def step() -> StepReport:
        given = made_up_step(arm.workload, recipe, served.version)
        reply = reply_to(served, protocol.Train(0, given, str(home.scratch / f"version-{served.version.step}")))
        assert isinstance(reply, protocol.Trained), reply
        notes.extend(note.text for note in reply.notes)
        return reply.report

    def measure() -> Figures:
        lengths.clear()
        reports = [step() for _ in range(TIMED_STEPS)]
        num_tokens = sum(report.num_tokens for report in reports)
        figures = {
            "tokens_s": num_tokens / sum(report.wall_s for report in reports),
            "step_s": fmean(report.wall_s for report in reports),
            **{
                part: fmean(report.metrics[part] for report in reports)
                for part in ("gradient_s", "optim_s", "publish_s")
            },
            "micro_batch": served.micro_batch_size.tokens,
            "tokens_run": sum(lengths) / num_tokens,
        }
        with torch.profiler.profile() as profile:
            step()
        events = profile.key_averages()
        print(events.table(sort_by="self_device_time_total", row_limit=40, max_name_column_width=70))
        print(events.table(sort_by="self_cpu_time_total", row_limit=25, max_name_column_width=70))
        on_card = [event for event in events if event.device_type == torch.autograd.DeviceType.CUDA]
        launches = [event for event in on_card if not getattr(event, "is_user_annotation", False)]
        return figures | {
            "kernels": sum(event.count for event in launches),
            "reads": sum(event.count for event in launches if "DtoH" in event.key),
        }

    step()
    start_s = time.monotonic() - began
    torch.cuda.empty_cache()
    with arm.turn():
        step()
        figures = measure()
        peak_bytes = torch.cuda.max_memory_allocated()
        for option in arm.options:
            served.micro_batch_size.tokens = int(option)
            figures[f"at {option}"] = measure()
        torch.cuda.empty_cache()
    return figures | {"start_s": start_s, "peak_bytes": peak_bytes, "notes": notes}


class _Printed:
    def info(self, event: str, **values: object) -> None:
        print(event, values, flush=True)

    warning = info


def engine(arm: Arm) -> Figures:
    """Keep the engine's process as full as a worker does, first under one version and then with a new one every 10 s.

    The options are an engine's name, and "verifiable" for the sampling of a public swarm.
    """
    return asyncio.run(_engine(arm))


async def _engine(arm: Arm) -> Figures:
    is_verifiable = "verifiable" in arm.options
    home, files, recipe = _prepared(arm, **({"draws": "dictated"} if is_verifiable else {}))
    name = next((option for option in arm.options if option != "verifiable"), "auto")
    memory = int(arm.memory_share * torch.cuda.mem_get_info()[1]) if torch.cuda.is_available() else 0
    config = NodeConfig.model_validate({"rollout": {"engine": name, "memory": memory}})
    client = EngineClient(engine_child(THREADS, sys.stderr.buffer), home, config, recipe, THREADS, _Printed())
    client.is_in_node = True
    adapters = _write_adapters(files, recipe, home.scratch / "adapters")
    steps = itertools.count(1)
    prompts = itertools.cycle(map(tuple, arm.workload.prompts()))
    seeds = itertools.count(step=10_000)
    ends_at = math.inf
    begun: dict[int, float] = {}  # This has the start of each sender's batch.
    ended: list[tuple[float, float, int]] = []

    async def load() -> float:
        began = time.monotonic()
        await client.load(adapters, Version(1, next(steps), bytes(32)))
        return time.monotonic() - began

    async def generate(sender: int, num_groups: int) -> None:
        """A batch counts by the share of its time that lies in a phase, so the engine stays full until those have ended."""
        while True:
            began = begun[sender] = time.monotonic()
            if min(begun.values()) > ends_at:
                return
            assert client.version is not None
            asked = [*itertools.islice(prompts, num_groups)]
            reply = await client.generate(client.version, asked, GROUP_SIZE, next(seeds))
            if isinstance(reply, messages.Generated):
                ended.append((began, time.monotonic(), reply.num_tokens))

    began = time.monotonic()
    await client.start((END,), PAD)
    await client.load(files.weights, Version(0, 0, files.hash))
    start_s = time.monotonic() - began
    await load()
    pauses = []
    with arm.turn():
        size, num_batches = batch_limits(client.ready, GROUP_SIZE, 1.0)
        tasks = [asyncio.create_task(generate(sender, size)) for sender in range(num_batches)]
        marks = []
        for phase, share in (("filling", 1 / 3), ("steady", 1 / 3), ("updating", 2 / 3)):
            marks.append(time.monotonic())
            while (left_s := marks[-1] + share * arm.seconds - time.monotonic()) > 0:
                due_at = time.monotonic() + min(left_s, VERSION_S)
                if phase == "updating":
                    pauses.append(await load())
                await asyncio.sleep(due_at - time.monotonic())
        ends_at = time.monotonic()
        marks.append(ends_at)
        first, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        first.pop().result()
        for task in tasks:
            task.cancel()
        await client.stop(0)

    def speed(since: float, until: float) -> float:
        shares = (tokens * max(0.0, min(at, until) - max(began, since)) / (at - began) for began, at, tokens in ended)
        return sum(shares) / (until - since)

    return {
        "tokens_s": speed(*marks[1:3]),
        "updated_tokens_s": speed(*marks[2:4]),
        "pause_s": median(pauses),
        "start_s": start_s,
        "engine": client.ready.name,
        "plan": str(client.plan),
    }


def _write_adapters(files: ModelFiles, recipe: Recipe, path: Path) -> Path:
    assert files.folder is not None
    halves = {}
    for name, target in find_targets(architecture.skeleton(files.folder), recipe.learner.lora.targets).items():
        shapes = (RANK, target.num_inputs), (target.num_outputs, RANK)
        halves |= {
            name + half: (1e-4 * torch.randn(shape)).bfloat16() for half, shape in zip(HALVES, shapes, strict=True)
        }
    write_tensors(halves, path)
    return path
