"""Tries a node's engine and learner on this machine's GPU, and measures them: bin/gpu-check [--minutes 8] [--out FOLDER].

In: torch and transformers, vLLM if it is there; no model and no network. Out: gpu-check.json, and its table.

Models have random weights in real shapes. `gpu_turn` runs each case. Both files are written anew after each, so a run that is
cut off leaves what it has found.
"""

import argparse
import asyncio
import itertools
import json
import os
import platform
import subprocess
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Collection, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

import torch
import transformers

from benchmarks.gpu.gpu_assumptions import check_assumptions
from benchmarks.gpu.gpu_turn import CHECKPOINTS, CROWDED, OPTIONS, SEVERAL, SMALL, SPLIT, UPLOADS, Case, Turn
from p2prl.cli.node.doctor import check_gpu
from p2prl.engines import GIB, TRANSFORMERS, VLLM, installed
from p2prl.runtime.accelerator import gpus

BREAK_GPU = """
import torch
try:
    torch.zeros(1, device="cuda")[torch.tensor([5], device="cuda")].item()
except Exception as error:
    print(isinstance(error, torch.AcceleratorError))
"""
COLUMNS = {
    "drawn_tokens_s": ("drawn tokens/s", 1), "learned_tokens_s": ("learned tokens/s", 1),
    "engine_planned": ("engine's plan, GiB", GIB), "engine_used": ("used", GIB),
    "learner_planned": ("learner's plan, GiB", GIB), "learner_used": ("used", GIB), "pass_tokens": ("pass, tokens", 1),
    "step_planned_s": ("step's plan, s", 1), "step_s": ("took", 1), "optim_s": ("optimiser", 1),
    "publish_s": ("publishing", 1), "end_turn_s": ("frees the card, s", 1), "sleep_s": ("sleeps, s", 1),
    "wake_planned_s": ("waking's plan, s", 1), "wake_s": ("took", 1), "kept_bytes": ("resident, GiB", GIB),
    "draw_planned_s": ("generation's plan, s", 1), "draw_s": ("took", 1),
    "supervised_s": ("supervised step, s", 1), "log_ratio": ("log-probs differ", 1),
}  # fmt: skip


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
TINY = Shape("tiny", 128, 2, 128, 4, 2, 32, 320)
Trial = tuple[Shape, Case]


def config_of(shape: Shape) -> Any:
    return transformers.Qwen3Config(
        vocab_size=shape.vocabulary, hidden_size=shape.hidden, intermediate_size=shape.inner,
        num_hidden_layers=shape.layers, num_attention_heads=shape.heads, num_key_value_heads=shape.kv_heads,
        head_dim=shape.head_dim, max_position_embeddings=4096, tie_word_embeddings=True, pad_token_id=0,
        dtype=torch.bfloat16,
    )  # fmt: skip


def make_model(shape: Shape, folder: Path) -> Path:
    """Write a model with random weights, whose tokenizer knows the words w0 to w255. No word ends an answer."""
    from tokenizers import Tokenizer, pre_tokenizers
    from tokenizers.models import WordLevel
    from transformers import AutoModelForCausalLM, PreTrainedTokenizerFast

    words = Tokenizer(WordLevel({f"w{number}": number for number in range(256)}, unk_token="w2"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="w1", pad_token="w0").save_pretrained(folder)
    with torch.device("meta"):
        module = AutoModelForCausalLM.from_config(config_of(shape))
    module.to_empty(device="cpu").tie_weights()
    torch.manual_seed(0)
    device = "cuda" if torch.cuda.is_available() else "cpu"  # one matrix at a time: the model may be too large for it
    for value in module.parameters():
        value.data.copy_(0.02 * torch.randn(value.shape, device=device) if value.ndim == 2 else torch.ones(()))
    torch.cuda.empty_cache()
    module.save_pretrained(folder)
    return folder


def trials(shapes: Sequence[Shape], engines: Collection[str], num_gpus: int) -> list[Trial]:
    """Return what to try, the most telling first: each model with the best engine, then all else with the smallest."""
    plain, best = TRANSFORMERS.name, VLLM.name if VLLM.name in engines else TRANSFORMERS.name
    small = [Case(plain, "full"), Case(plain, "lora")] if best != plain else []
    small += [Case(plain, "lora", SMALL), Case(best, "full", CROWDED), Case(best, "lora", OPTIONS)]
    small += [Case(best, "lora", UPLOADS), Case(best, "lora", CHECKPOINTS)]
    if num_gpus > 1:
        small += [Case(best, "full", SEVERAL), *([Case(best, "lora", SPLIT)] if best != plain else [])]
    first = [(shape, Case(best, training)) for shape in shapes for training in ("lora", "full")]
    if num_gpus > 1 and len(shapes) > 1:  # which may fit only because they divide it
        first.append((shapes[-1], Case(best, "full", SEVERAL)))
    return first + [(shapes[0], case) for case in small]


async def check(wanted: Sequence[Trial], until: float, answer_tokens: int, log: IO[bytes]) -> AsyncIterator[dict]:
    """Yield the result of each trial. An error is a result too."""
    for shape, some in itertools.groupby(wanted, lambda trial: trial[0]):
        with tempfile.TemporaryDirectory() as folder:
            for _, case in some:
                found = {"model": shape.name, **case._asdict()}
                if time.monotonic() > until:
                    yield found | {"left_out": "no time was left; give more --minutes"}
                    continue
                try:
                    found |= await attempt(shape, case, answer_tokens, Path(folder, "model"), log)
                except Exception as error:  # noqa: BLE001  # the next may work
                    found["error"] = f"{type(error).__name__}: {error}"[:2000]
                yield found


async def attempt(shape: Shape, case: Case, answer_tokens: int, model: Path, log: IO[bytes]) -> dict[str, Any]:
    if not model.exists():
        make_model(shape, model)
    with tempfile.TemporaryDirectory() as folder:
        turn = await asyncio.to_thread(Turn, case, model, answer_tokens, Path(folder), log)
        if why := turn.plan.no_engine or turn.plan.no_learner:
            return {"left_out": f"too large by the plan: {why}"}
        return await turn.run()


def table(found: Sequence[dict[str, Any]]) -> str:
    """Return the results as Markdown."""
    names = ["model", "engine", "training", *(title for title, _ in COLUMNS.values())]
    lines = ["| " + " | ".join(names) + " |", "|" + "---|" * len(names)]
    for each in found:
        values = [each["model"], each["engine"], ", ".join(filter(None, (each["training"], each["special"])))]
        if why := each.get("error") or each.get("left_out"):
            values.append(why[:120].replace("|", "/").replace("\n", " "))
        else:
            values += [
                f"{each[key] / unit:.{0 if each[key] / unit >= 100 else 3}f}" for key, (_, unit) in COLUMNS.items()
            ]
        lines.append("| " + " | ".join(values) + " |")
    return "\n".join(lines) + "\n"


def describe_machine() -> dict[str, Any]:
    """Return versions, what `p2prl doctor` says, and whether a sticky error is of the kind that ends a learner."""
    found = {"torch": torch.__version__, "transformers": transformers.__version__, "python": platform.python_version()}
    device = "cuda" if torch.cuda.is_available() else "mps" if torch.backends.mps.is_available() else "cpu"
    found |= {"assumptions": check_assumptions(device)}
    if device != "cuda":
        return found
    broken = subprocess.run([sys.executable, "-c", BREAK_GPU], capture_output=True, text=True, check=False)
    return found | {
        "gpus": {name: each._asdict() for name, each in gpus().items()},
        "doctor": check_gpu().message,
        "knows_sticky_errors": broken.stdout.split()[-1:] == ["True"],
    }


async def report(wanted: Sequence[Trial], minutes: float, answer_tokens: int, out: Path) -> int:
    """Write the results to `out`; return the exit code."""
    until, machine, found = time.monotonic() + 60 * minutes, describe_machine(), []
    out.mkdir(parents=True, exist_ok=True)
    with (out / "gpu-check.log").open("wb") as log:
        async for each in check(wanted, until, answer_tokens, log):
            found.append(each)
            print(json.dumps(each), flush=True)
            (out / "gpu-check.json").write_text(json.dumps({"machine": machine, "found": found}, indent=1) + "\n")
            (out / "gpu-check.md").write_text(table(found))
    print(table(found), json.dumps(machine), sep="\n")
    is_wrong = any(result.startswith("wrong") for result in machine["assumptions"].values())
    return int(is_wrong or any("error" in each for each in found) or not machine.get("knows_sticky_errors", True))


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bin/gpu-check", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--minutes", type=float, default=8.0, help="begin nothing new after this time")
    parser.add_argument("--out", type=Path, default=Path(os.environ.get("OUT", ".")), help="folder for the results")
    parser.add_argument("--tiny", action="store_true", help="try the check itself with a tiny model, also on a CPU")
    options = parser.parse_args(arguments)
    if not (options.tiny or torch.cuda.is_available() or torch.backends.mps.is_available()):
        print("torch sees no GPU here; `bin/p2prl doctor` says why, and --tiny runs without one", file=sys.stderr)
        return 1
    shapes, answer_tokens = ((TINY,), 12) if options.tiny else (QWEN3, 256)
    return asyncio.run(report(trials(shapes, installed(), len(gpus())), options.minutes, answer_tokens, options.out))


if __name__ == "__main__":
    raise SystemExit(main())
