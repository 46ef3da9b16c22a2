"""Tries a node's engine and learner on this machine's GPU, and measures them: bin/gpu-check [--minutes 8] [--out FOLDER].

In: torch and transformers, vLLM if it is there; no model and no network. Out: gpu-check.json, and its table for docs/gpu.md.

Models have random weights in real shapes. Each goes through a turn of one GPU for both, in the very processes of a node: the
engine draws groups, sleeps in mid-answer while the learner makes a step and publishes, and goes on with the new weights.
"""

import argparse
import asyncio
import contextlib
import json
import os
import platform
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.accelerator import gpu_memory, gpus
from p2prl.children import Child
from p2prl.engines import installed
from p2prl.learner import messages as learner_messages
from p2prl.memory_plan import learner_parts
from p2prl.models.load import ROUNDED, ModelFiles, prepare
from p2prl.models.lora_rule import lora_of
from p2prl.models.shape import find_shape
from p2prl.node.machine_plan import GPU_OVERHEAD
from p2prl.recipe import Recipe, find
from p2prl.recipe_sections import ModelSection, SamplingSection
from p2prl.records import Group, Sampling, Trajectory, Version
from p2prl.rollout import messages
from p2prl.rollout.engine_client import child_environ, engine_child
from p2prl.rollout.gpu_engines import GpuEngines
from p2prl.step_records import DeltaBase, StepInput, StepReport

GIB = 2**30
GROUPS, GROUP_SIZE, PROMPT_TOKENS = 8, 8, 64
START_S, STEP_S = 600.0, 900.0
SMALL = "lora, small card"  # an engine in int8, a learner with its base in 4 bits
SPLIT = "lora, split engine"  # a model on two GPUs, since neither has room for it
MAKER = "12D3KooW" + "A" * 44


class Shape(NamedTuple):
    name: str
    hidden: int
    layers: int
    inner: int
    heads: int
    kv_heads: int
    head_dim: int
    vocabulary: int


QWEN3 = (
    Shape("Qwen3-0.6B", 1024, 28, 3072, 16, 8, 128, 151936),
    Shape("Qwen3-1.7B", 2048, 28, 6144, 16, 8, 128, 151936),
    Shape("Qwen3-4B", 2560, 36, 9728, 32, 8, 128, 151936),
)


def make_model(shape: Shape, folder: Path) -> Path:
    """Write a model with random weights, whose tokenizer knows the words w0 to w255."""
    import torch
    from tokenizers import Tokenizer, pre_tokenizers
    from tokenizers.models import WordLevel
    from transformers import PreTrainedTokenizerFast, Qwen3Config, Qwen3ForCausalLM

    words = Tokenizer(WordLevel({f"w{number}": number for number in range(256)}, unk_token="w2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w1", pad_token="w0").save_pretrained(folder)
    config = Qwen3Config(
        vocab_size=shape.vocabulary, hidden_size=shape.hidden, intermediate_size=shape.inner,
        num_hidden_layers=shape.layers, num_attention_heads=shape.heads, num_key_value_heads=shape.kv_heads,
        head_dim=shape.head_dim, max_position_embeddings=4096, tie_word_embeddings=True, eos_token_id=1, pad_token_id=0,
        dtype=torch.bfloat16,
    )  # fmt: skip
    torch.manual_seed(0)
    with torch.device("cuda" if torch.cuda.is_available() else "cpu"):
        Qwen3ForCausalLM(config).to(torch.bfloat16).save_pretrained(folder)
    return folder


class Peak:
    """The most GPU memory in use by all processes, looked at twice a second."""

    def __init__(self) -> None:
        self.used_bytes = 0

    @contextlib.asynccontextmanager
    async def watched(self) -> AsyncIterator["Peak"]:
        async def watch() -> None:
            while True:
                found = await asyncio.to_thread(gpu_memory)
                self.used_bytes = max(self.used_bytes, found.total_bytes - found.free_bytes)
                await asyncio.sleep(0.5)

        task = asyncio.create_task(watch())
        try:
            yield self
        finally:
            task.cancel()


@contextlib.contextmanager
def crowded(weights_bytes: int) -> Iterator[None]:
    """Within, other programs seem to use the GPUs: none alone has room for an engine with such weights."""
    import torch

    room, held = int((weights_bytes + 2 * GIB) / 0.85), []
    for gpu in range(torch.cuda.device_count()):
        free_bytes, _ = torch.cuda.mem_get_info(gpu)
        held.append(torch.empty(max(0, free_bytes - room), dtype=torch.uint8, device=f"cuda:{gpu}"))
    try:
        yield
    finally:
        held.clear()
        torch.cuda.empty_cache()


async def turn(shape: Shape, engine: str, training: str, answer_tokens: int, folder: Path) -> dict[str, Any]:
    """Run one model through a turn of engine and learner. Return what was measured."""
    is_small = training == SMALL
    source, cache = f"folder:{folder / shape.name}{ROUNDED * is_small}", folder / "models"
    files = await asyncio.to_thread(prepare, source, cache, lambda _: None)
    recipe = recipe_of(source, files.hash, training.partition(",")[0], answer_tokens)
    sampling, base, threads = recipe.sampling.record(), Version(0, 0, files.hash), os.cpu_count() or 1
    found: dict[str, Any] = {"model": shape.name, "engine": engine, "training": training}
    with (folder / "children.log").open("ab") as log:
        places = [[]] if training == SPLIT else [[name] for name in gpus()] or [[]]
        drawers = [engine_child(threads, log, place) for place in places]
        drawer = GpuEngines(drawers) if len(drawers) > 1 else drawers[0]
        module, environ = "p2prl.learner.learner_process", child_environ(threads) | learner_messages.ENVIRON
        learner = Child(module, (), learner_messages.Reply, environ=environ, stderr=log)
        plans: list[messages.Planned] = []
        drawer.on_notice = lambda notice: plans.append(notice) if isinstance(notice, messages.Planned) else None
        try:
            async with Peak().watched() as peak:
                setup = messages.Setup(
                    source, str(cache), (), 0, threads, engine=engine, sleeps=True, lora=lora_of(recipe.learner),
                    group_size=GROUP_SIZE, max_new_tokens=answer_tokens, dtype="int8" if is_small else "auto",
                    splits=training == SPLIT,
                )  # fmt: skip
                with crowded(files.weights.stat().st_size) if training == SPLIT else contextlib.nullcontext():
                    found["start_s"], _ = await timed(drawer.start(setup, timeout_s=START_S))
                await load(drawer, files.weights, base)
                found["draw_s"], drawn = await timed(draw(drawer, base, sampling, 1))
                found["drawn_tokens_s"] = drawn.num_tokens / found["draw_s"]
            plan = plans[0].plan
            found |= {"engine_planned": plan.weights_bytes + plan.cache_bytes, "engine_used": peak.used_bytes}
            waiting = asyncio.create_task(draw(drawer, base, sampling, 2))
            await asyncio.sleep(0.5)
            found["sleep_s"], _ = await timed(drawer.request(messages.Sleep, timeout_s=STEP_S))
            async with Peak().watched() as peak:
                report = await step(learner, recipe, files, drawn, cache, folder)
            found |= {
                "learner_planned": learner_plan(recipe, cache, answer_tokens),
                "learner_used": peak.used_bytes,
                "learned_tokens_s": report.num_tokens / report.metrics["gradient_s"],
            }
            found |= {
                name: report.metrics[name] for name in ("gradient_s", "optim_s", "publish_s", "loss", "ess_ratio")
            }
            found["wake_s"], _ = await timed(load(drawer, Path(report.path), report.version))
            kept = await waiting
            if isinstance(kept, messages.Outdated):  # it had not begun
                kept = await draw(drawer, report.version, sampling, 3)
            found["answers_after_the_turn"] = sum(map(len, kept.completions))
            found["versions_in_them"] = len(kept.versions)
        finally:
            await asyncio.gather(drawer.stop(), learner.stop())
    return found


def learner_plan(recipe: Recipe, cache: Path, answer_tokens: int) -> int:
    """Return the bytes that the GPU should hold in the learner's turn, with the contexts of learner and sleeping engine."""
    tokens = min(recipe.learner.micro_batch_tokens, GROUPS * GROUP_SIZE * (PROMPT_TOKENS + answer_tokens))
    parts = learner_parts(find_shape(recipe.model.source, cache), recipe.learner, tokens)
    return parts.total - parts.optimiser + 2 * GPU_OVERHEAD  # the optimiser waits in RAM


def recipe_of(source: str, model_hash: bytes, training: str, answer_tokens: int) -> Recipe:
    recipe, _ = find("addition")
    learning = {"training": training, "compute": "bfloat16", "micro_batch_tokens": 2048, "learning_rate": 1e-6}
    return recipe.model_copy(
        update={
            "model": ModelSection(source=source, hash=model_hash.hex()),
            "sampling": SamplingSection(group_size=GROUP_SIZE, max_new_tokens=answer_tokens),
            "learner": recipe.learner.model_copy(update=learning),
        }
    )


async def load(engine: Child, weights: Path, version: Version) -> None:
    await engine.request(lambda number: messages.Load(number, str(weights), version), timeout_s=STEP_S)


async def draw(engine: Child, version: Version, sampling: Sampling, seed: int) -> Any:
    prompts = tuple(tuple(3 + (seed + row + place) % 250 for place in range(PROMPT_TOKENS)) for row in range(GROUPS))
    return await engine.request(
        lambda number: messages.Generate(number, version, prompts, GROUP_SIZE, sampling, seed), timeout_s=STEP_S
    )


async def step(
    learner: Child, recipe: Recipe, files: ModelFiles, drawn: messages.Generated, cache: Path, folder: Path
) -> StepReport:
    """Train on the drawn answers, with made-up rewards."""
    base = Version(0, 0, files.hash)
    groups = tuple(
        Group(
            maker=MAKER, counter=row, environment="none", environment_version="", tokenizer_hash=bytes(32),
            prompt_index=row, prompt_ids=tuple(3 + (1 + row + place) % 250 for place in range(PROMPT_TOKENS)),
            versions=drawn.versions,
            trajectories=tuple(Trajectory(answer, float(number % 2)) for number, answer in enumerate(answers)),
            sampling=recipe.sampling.record(), engine="", made_at=0.0,
        )
        for row, answers in enumerate(drawn.completions)
    )  # fmt: skip
    folders = [str(folder / name) for name in ("states", "blobs", "checkpoints")]
    setup = learner_messages.Setup(
        recipe.model_dump_json(by_alias=True), str(cache), *folders, os.cpu_count() or 1, shares_gpu=True, num_ranks=0
    )
    await learner.start(setup, timeout_s=START_S)
    ids = tuple(bytes([row]) * 32 for row in range(len(groups)))
    bases = (DeltaBase(base, str(files.weights)),) if recipe.learner.training == "full" else ()
    given = StepInput(groups, ids, ((0,),) * len(groups), base, 1, 0.0, bases=bases)
    reply = await learner.request(lambda number: learner_messages.Train(number, given), timeout_s=STEP_S)
    if not isinstance(reply, learner_messages.Trained):
        raise RuntimeError(f"the step failed: {reply.message}")
    return reply.report


async def timed(work: Any) -> tuple[float, Any]:
    began = time.perf_counter()
    result = await work
    return time.perf_counter() - began, result


async def check(shapes: Sequence[Shape], until: float, answer_tokens: int, folder: Path) -> list[dict[str, Any]]:
    """Try each model with each engine, in full and with LoRA, as long as there is time. An error is a result too."""
    found = []
    for shape in shapes:
        if time.monotonic() > until:
            break
        make_model(shape, folder / shape.name)
        for engine in sorted(installed() & {"transformers", "vllm"}):
            more = [SMALL] if engine == "transformers" else [SPLIT] if len(gpus()) > 1 else []
            for training in ("full", "lora", *more):
                if time.monotonic() > until:
                    break
                try:
                    found.append(await turn(shape, engine, training, answer_tokens, folder))
                except Exception as error:  # noqa: BLE001  # the next may work
                    why = f"{type(error).__name__}: {error}"
                    found.append({"model": shape.name, "engine": engine, "training": training, "error": why[:2000]})
                print(json.dumps(found[-1]), flush=True)
    return found


def table(found: Sequence[dict[str, Any]]) -> str:
    """Return the results as Markdown."""
    columns = {
        "drawn_tokens_s": ("drawn tokens/s", 1.0), "learned_tokens_s": ("learned tokens/s", 1.0),
        "engine_planned": ("engine's plan, GiB", GIB), "engine_used": ("used", GIB),
        "learner_planned": ("learner's plan, GiB", GIB), "learner_used": ("used", GIB),
        "sleep_s": ("sleeps, s", 1.0), "optim_s": ("optimiser, s", 1.0), "publish_s": ("publishes, s", 1.0),
        "wake_s": ("wakes, s", 1.0),
    }  # fmt: skip
    names = ["model", "engine", "training", *(title for title, _ in columns.values())]
    lines = ["| " + " | ".join(names) + " |", "|" + "---|" * len(names)]
    for each in found:
        values = [each["model"], each["engine"], each["training"]]
        if "error" in each:
            values.append(each["error"][:100].replace("|", "/").replace("\n", " "))
        else:
            values += [f"{each[key] / unit:.4g}" for key, (_, unit) in columns.items()]
        lines.append("| " + " | ".join(values) + " |")
    return "\n".join(lines) + "\n"


def main() -> int:
    parser = argparse.ArgumentParser(prog="bin/gpu-check", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=8.0, help="begin nothing new after this time")
    parser.add_argument("--out", type=Path, default=Path(os.environ.get("OUT", ".")), help="folder for the results")
    options = parser.parse_args()
    import torch
    import transformers

    if not torch.cuda.is_available():
        print("torch sees no GPU here; `bin/p2prl doctor` says why", file=sys.stderr)
        return 1
    machine = {
        "gpu": torch.cuda.get_device_name(), "gpu_bytes": gpu_memory().total_bytes, "torch": torch.__version__,
        "transformers": transformers.__version__, "python": platform.python_version(),
    }  # fmt: skip
    with tempfile.TemporaryDirectory() as name:
        until = time.monotonic() + 60 * options.minutes
        found = asyncio.run(check(QWEN3, until, 256, Path(name)))
        options.out.mkdir(parents=True, exist_ok=True)
        (options.out / "gpu-check.log").write_bytes((Path(name) / "children.log").read_bytes())
    (options.out / "gpu-check.json").write_text(json.dumps({"machine": machine, "found": found}, indent=1) + "\n")
    (options.out / "gpu-check.md").write_text(table(found))
    print(table(found))
    return int(any("error" in each for each in found))


if __name__ == "__main__":
    raise SystemExit(main())
