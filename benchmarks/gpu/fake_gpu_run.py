"""The life of an engine's or a trainer's process on a fake GPU. Each generator yields the name of a finished stage."""

import contextlib
import gc
import random
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import cache, partial
from pathlib import Path
from unittest import mock

import torch

from benchmarks.gpu import fake_files
from benchmarks.gpu.fake_cuda import FakeCuda
from benchmarks.gpu.fake_gpu import FIRST_IMITATION, IMITATION, WARM_START, Cell, Stage
from p2prl.errors import EngineError
from p2prl.models.attention import keep_attention_fused
from p2prl.models.load import ROUNDED, ModelFiles
from p2prl.models.lora import HALVES, find_targets, merge
from p2prl.models.lora_rule import lora_of
from p2prl.models.tensors import map_state
from p2prl.records import Completion, Group, Sampling, Segment, Trajectory, Version
from p2prl.rollout import module_weights
from p2prl.rollout.decoding.padded import PaddedDecoder
from p2prl.rollout.messages import Setup
from p2prl.rollout.transformers_engine import open_engine
from p2prl.rollout.vllm import weights as vllm_weights
from p2prl.step_records import DeltaBase, Episode, StepInput
from p2prl.trainer import protocol
from p2prl.trainer.model import adapters, lm_head
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.optimiser import Optimiser, Rate
from p2prl.trainer.trainer import Trainer
from tests import factories

DICE = random.Random(0)


@cache
def device() -> FakeCuda:
    """Make the device. To save time, loops over the slices of a matrix run only once for each shape."""
    gpu = FakeCuda()
    keep_attention_fused()
    step = Optimiser.step

    def step_each_shape(optimiser: Optimiser, gradients: dict[str, torch.Tensor], rate: Rate) -> None:
        names = {gradient.shape: name for name, gradient in gradients.items()}
        for shape, count in Counter(gradient.shape for gradient in gradients.values()).items():
            before = gpu.moved.copy()
            step(optimiser, {names[shape]: gradients[names[shape]]}, rate)
            optimiser.num_steps -= 1
            gpu.moved.update({device: (count - 1) * moved for device, moved in (gpu.moved - before).items()})
        optimiser.num_steps += 1

    Optimiser.step = gpu.without_values()(step_each_shape)
    lm_head._all_logits = gpu.once_per_shape(lm_head._all_logits)
    module_weights.merge = vllm_weights.merge = adapters.merge = gpu.once_per_shape(merge)
    gc.freeze()
    return gpu


def run(cell: Cell, process: str, until: str = "") -> list[Stage]:
    """Measure the stages of "engine", "vllm" or "trainer", up to the one named `until`."""
    gpu = device()
    torch.set_num_threads(1)
    card = cell.hardware.machine
    torch.cuda.mem_get_info = lambda: (card.free_bytes, card.free_bytes)
    torch.cuda.is_bf16_supported = lambda including_emulation=True: including_emulation or "bfloat16" in card.dtypes
    gc.collect()
    before = gpu.now.copy()
    gpu.peak = before.copy()
    stages = []
    with tempfile.TemporaryDirectory() as folder:
        base = fake_files.install(gpu, cell.model, Path(folder)).weights
        with gpu:
            for name in {"engine": engine_stages, "vllm": vllm_stages, "trainer": trainer_stages}[process](cell, base):
                peak = gpu.peak - before
                left_bytes = gpu.now["cuda"] - before["cuda"]
                stages.append(
                    Stage(
                        name,
                        peak["cuda"],
                        peak["cpu"],
                        left_bytes,
                        "mm.dtype" in gpu.operations,
                        gpu.moved["cuda"],
                        gpu.moved["cpu"],
                    )
                )
                gpu.moved.clear()
                gpu.peak = gpu.now.copy()
                gpu.operations.clear()
                if name == until:
                    break
    return stages


def engine_stages(cell: Cell, base: Path) -> Iterator[str]:
    plan = cell.plan.engine
    lora = lora_of(cell.recipe)
    # Compiled kernels and CUDA graphs need a real card.
    setup = Setup(source="", models_cache="", threads=1, stop_ids=(), pad_id=0, lora=lora, compiles=False)
    engine = open_engine(setup, plan)
    engine.load(base, factories.BASE)
    yield "load"
    # The cache is filled twice: with the most rows, for their logits, and then with the longest pass of a prompt.
    num_rows = engine.max_completions(cell.recipe.max_completion_tokens)
    length = plan.batch_tokens // num_rows - plan.state_tokens
    engine.submit(0, [tokens(32)], num_rows, Sampling(1.0, 0.9, 0, length - 32), 0)
    engine.step(lambda _: None)
    engine.step(lambda _: None)
    if isinstance(engine._batch._decoder, PaddedDecoder):
        fill_padded(engine._batch._decoder, num_rows, length)
    yield "generate"
    engine.sleep()
    yield "sleep"
    with contextlib.suppress(EngineError):  # this ends the request, whose many rows would take long to fill in again
        engine.step(lambda _: None)
    engine.load(version_file(cell, base), factories.version(1))
    num_rows = max(2, -(-plan.batch_tokens // 2**17))
    length = plan.batch_tokens // num_rows - plan.state_tokens
    prompt = tokens(min(engine._fill_positions - 8, length - 8))
    engine.submit(1, [prompt], num_rows, Sampling(1.0, 0.9, 0, length - len(prompt)), 0)
    engine.step(lambda _: None)
    yield "wake"
    engine.load(version_file(cell, base), factories.version(2))
    yield "update"


@torch.inference_mode()
def fill_padded(decoder: PaddedDecoder, num_rows: int, length: int) -> None:
    """This cache grows with each token, so skip to the last pass of filling it again after an update."""
    decoder.step([0] * num_rows, tokens(num_rows))
    width = decoder._prefill_tokens // num_rows
    for layer in decoder._cache.layers:
        if hasattr(layer, "keys"):
            layer.keys = layer.keys[:, :, :1].repeat(1, 1, length - width, 1)
            layer.values = layer.keys.clone()
    mask = decoder._mask.new_tensor([0] + [1] * (length - 1)).expand(num_rows, -1)
    decoder._is_padded = True
    decoder._forward(mask[:, :width], mask)


def vllm_stages(cell: Cell, base: Path) -> Iterator[str]:
    """vLLM can't run here. This is our part of its reloads, and its copy of each tensor to the card."""
    files = ModelFiles(base.parent, base, fake_files.HASH)
    keeps_base = bool(cell.plan.engine.base_bytes)
    folders = vllm_weights.Folders(files, base.parent / "scratch", lora_of(cell.recipe), keeps_base=keeps_base)
    folders._module = fake_files.skeleton(cell.model)
    folders.first()
    for step, stage in enumerate(("load", "update"), 1):
        with device().without_values():
            folder = folders(version_file(cell, base), factories.version(step))
        with mock.patch.object(vllm_weights, "_device", return_value="cuda"):
            for _, tensor in vllm_weights.version_tensors(folder, map_state(base).items(), folders._repeated):
                tensor.to("cuda")
        yield stage


def trainer_stages(cell: Cell, base: Path) -> Iterator[str]:
    plan = cell.plan
    folder = base.parent
    others_bytes = device().now["cuda"]  # Earlier runs have left these.
    model = cell.recipe.model.model_copy(update={"source": ROUNDED * cell.shape.is_quantised, "hash": "01" * 32})
    recipe = cell.recipe.model_copy(update={"model": model})
    with device().without_values():
        policy = Policy.load(recipe, folder, "cuda", offloads=plan.role == "full")
        assert all("sharing of prompts" in note for note in policy.notes), policy.notes
        trainer = Trainer(recipe, policy, folder / "checkpoints", pass_tokens=plan.pass_limit)
    first = policy.version
    yield "load"
    end_turn = protocol.EndTurn(0, keeps_base=bool(plan.kept_bytes))
    if end_turn.keeps_base:
        with policy.on_compute_device(), policy.computing():
            pass
        trainer.handle(end_turn)
        yield "first turn"
    fill_state_of(policy.optimiser)
    # The first group fills a micro-batch. The second has a long prompt, and needs two.
    size = plan.pass_tokens
    groups = (
        group(32, (size - 32) // 2 if policy.shares_prompts else size // 2 - 32, policy.version),
        group(size // 3, size // 2, policy.version),
    )
    step = StepInput(groups, (b"a" * 32, b"b" * 32), ((0,), (0,)), policy.version, 1, 1.0)
    snapshot = folder / "snapshot"
    snapshot.touch()
    reply = trainer.handle(protocol.Train(0, step, snapshot=str(snapshot)))
    assert not reply.report.metrics["skipped"], reply.notes
    trainer.handle(end_turn)
    yield "step"
    if recipe.plans_sharing:
        step = StepInput((group(8, 8, policy.version),), (b"c" * 32,), ((0,),), policy.version, 1, 1.0)
        trainer.handle(protocol.Add(0, step, True))
        trainer.handle(protocol.Train(0, step, snapshot=str(snapshot), is_summed=True))
        trainer.handle(end_turn)
        yield "shared step"
    with device().without_values():
        trainer.handle(protocol.Checkpoint(1))
    yield "checkpoint"
    step = StepInput((group(8, 8, policy.version),), (b"d" * 32,), ((0,),), policy.version, 1, 1.0)
    with mock.patch.object(policy, "follow", device().without_values()(policy.follow)):
        trainer.handle(protocol.Train(0, step, snapshot=str(snapshot), restored=DeltaBase(first, str(base))))
    trainer.handle(end_turn)
    yield "recovery"
    free_bytes = cell.hardware.machine.free_bytes - cell.plan.engine.base_bytes
    imitate = partial(
        protocol.Imitate, 0, policy.version, 1, episodes=(Episode(tokens(30), (tokens(30),)),) * 8, rate=1e-3
    )

    def memory_left() -> tuple[int, int]:
        return free_bytes - device().now["cuda"] + others_bytes, free_bytes

    with mock.patch.object(torch.cuda, "mem_get_info", memory_left):
        trainer.handle(imitate(0))
        fill_state_of(policy.optimiser)
        yield FIRST_IMITATION
        trainer.handle(imitate(1))
        yield IMITATION
        trainer.handle(imitate(2, snapshot=str(snapshot)))
    trainer.handle(end_turn)
    yield WARM_START


def fill_state_of(optimiser: Optimiser) -> None:
    """Give the optimiser its whole state, as every step but the first finds it."""
    with device().without_values():
        optimiser._averages = {name: (optimiser._zeros(name), optimiser._zeros(name)) for name in optimiser._residuals}


def version_file(cell: Cell, base: Path) -> Path:
    lora = lora_of(cell.recipe)
    if lora is None:
        return base
    shapes = {}
    for name, target in find_targets(fake_files.skeleton(cell.model), lora.targets).items():
        shapes[name + HALVES[0]] = (lora.rank, target.num_inputs)
        shapes[name + HALVES[1]] = (target.num_outputs, lora.rank)
    return fake_files.write_shapes(base.with_name("adapters"), shapes)


def tokens(count: int) -> tuple[int, ...]:
    return tuple(DICE.choices(range(10**5), k=count))


def group(prompt_tokens: int, completion_tokens: int, version: Version) -> Group:
    segments = (Segment(0, completion_tokens),)
    completions = (
        Completion(tokens(completion_tokens), bytes(4 * completion_tokens), segments, "stop") for _ in range(2)
    )
    trajectories = tuple(Trajectory(each, float(number)) for number, each in enumerate(completions))
    return factories.group(prompt_ids=tokens(prompt_tokens), versions=(version,), trajectories=trajectories)
