"""Measures a real node and its rivals on this machine's GPU: bin/gpu-check [ARM ...] [--minutes 30] [--out FOLDER].

An arm is KIND:MODEL, such as node:1.7B; `benchmarks/gpu/README.md` lists them. Each result goes to gpu-check.jsonl as soon
as it is known, so a check that is cut off keeps what it has found.
"""

import argparse
import contextlib
import importlib.metadata
import json
import platform
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path

import psutil

import p2prl
from benchmarks.gpu.arm import KINDS, Arm, Figures
from benchmarks.gpu.workload import WORKLOADS
from p2prl.runtime.accelerator import first_gpu

# The most telling come first.
USUAL = """node:1.7B trl:1.7B:4:8:16:32 trainer:1.7B engine:1.7B vllm:1.7B node:0.6B trl:0.6B:4:8:16:32 node:1.7B
node:4B trl:4B:2:4:8:16 trainer:8B""".split()
RIVALS = {"node": "trl", "engine": "vllm"}
ARM_S = 600.0  # An arm that takes longer is ended.
RESULTS = "gpu-check.jsonl"
COLUMNS = {
    "tokens_s": "tokens/s", "ratio": "to its rival", "updated_tokens_s": "with updates", "pause_s": "pause, s",
    "step_s": "step, s", "generate_s": "generating", "train_s": "training", "gradient_s": "gradient", "optim_s": "optimiser",
    "publish_s": "snapshot", "micro_batch": "micro-batch", "tokens_run": "tokens run", "kernels": "kernels",
    "reads": "reads", "staleness": "staleness", "first_rollout_s": "first rollout, s", "start_s": "start, s",
}  # fmt: skip


def describe_machine() -> dict[str, str]:
    found = {"card": first_gpu().name or "none", "p2prl": p2prl.__version__, "python": platform.python_version()}
    for package in ("torch", "transformers", "vllm", "trl"):
        with contextlib.suppress(importlib.metadata.PackageNotFoundError):
            found[package] = importlib.metadata.version(package)
    return found


def run_together(names: Sequence[str], work: Path, logs: Path, ends_at: float) -> Iterator[Figures]:
    """Yield each arm's result when it ends. An error is a result too."""
    shutil.rmtree(work / "round", ignore_errors=True)
    (work / "round").mkdir()
    running = {}
    try:
        for number, name in enumerate(names):
            arm = Arm(work, number, len(names), name)
            log = logs / f"{name.replace(':', '-')}.log"
            with log.open("ab") as file:
                command = [sys.executable, "-u", "-m", "benchmarks.gpu.arm", *map(str, arm)]
                running[arm] = log, psutil.Popen(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file), set()
        while running:
            time.sleep(0.5)
            for arm, (log, process, children) in list(running.items()):
                with contextlib.suppress(psutil.NoSuchProcess):
                    children.update(process.children(recursive=True))
                if process.poll() is not None or time.monotonic() > ends_at:
                    why = "it was cut off" if process.poll() is None else _last_line(log)
                    _end(process, *children)
                    del running[arm]
                    arm.say_ready()
                    found = json.loads(arm.result_file.read_text()) if arm.result_file.exists() else {"error": why}
                    yield {"arm": arm.name, "beside": len(names) - 1} | found
    finally:
        for _, process, children in running.values():
            _end(process, *children)


def _end(*processes: psutil.Process) -> None:
    for process in processes:
        with contextlib.suppress(psutil.NoSuchProcess):
            process.kill()


def _last_line(log: Path) -> str:
    lines = log.read_text(errors="replace").splitlines()
    return next((line for line in reversed(lines) if "Error" in line), f"see {log.name}")[:300]


def table(results: Sequence[Figures]) -> str:
    """Return the results as Markdown, with the columns that any of them has."""

    def with_ratio(result: Figures) -> Figures:
        kind, model, *_ = result["arm"].split(":")
        rivals = [
            each.get("tokens_s", 0) for each in results if each["arm"].split(":")[:2] == [RIVALS.get(kind), model]
        ]
        return result | ({"ratio": result["tokens_s"] / max(rivals)} if any(rivals) and "tokens_s" in result else {})

    def cell(value: float | None) -> str:
        return "" if value is None else f"{value:,.{0 if value >= 20 or isinstance(value, int) else 2}f}"

    rows = [with_ratio(result) for result in results]
    keys = [key for key in COLUMNS if any(key in row for row in rows)]
    lines = [["arm", *(COLUMNS[key] for key in keys)], ["---"] * (1 + len(keys))]
    lines += [[row["arm"], *(cell(row.get(key)) for key in keys)] for row in rows if "error" not in row]
    errors = [f"\n{row['arm']} failed: {row['error']}" for row in rows if "error" in row]
    return "\n".join(f"| {' | '.join(line)} |" for line in lines) + "\n" + "".join(errors)


def _arm_name(name: str) -> str:
    kind, model, *_ = [*name.split(":"), ""]
    if kind not in KINDS or model not in WORKLOADS:
        kinds, models = ", ".join(KINDS), ", ".join(WORKLOADS)
        raise argparse.ArgumentTypeError(f"{name} is not KIND:MODEL, with a kind of {kinds} and a model of {models}")
    return name


def main(arguments: Sequence[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bin/gpu-check", description=(__doc__ or "").splitlines()[0])
    parser.add_argument("arms", nargs="*", type=_arm_name, metavar="ARM", help=f"default: {' '.join(USUAL)}")
    parser.add_argument("--minutes", type=float, default=30.0, help="end after this time")
    parser.add_argument("--out", type=Path, default=Path("gpu-check"), help="the folder for results and logs")
    parser.add_argument("--work", type=Path, help="keep the models in this folder, for the next check")
    parser.add_argument("--together", action="store_true", help="start all arms at once, on a card with room for them")
    parser.add_argument("--tiny", action="store_true", help="try the check itself with a tiny model, also on a CPU")
    parser.add_argument("--json", action="store_true", help="print the results as JSON")
    options = parser.parse_args(arguments)
    names = options.arms or (
        [f"{kind}:tiny" for kind in ("node", "trl", "trainer", "engine")] if options.tiny else USUAL
    )
    if not first_gpu().total_bytes and any(name.split(":")[1] != "tiny" for name in names):
        print("torch sees no GPU here; `bin/p2prl doctor` says why, and --tiny runs without one", file=sys.stderr)
        return 1
    ends_at = time.monotonic() + 60 * options.minutes
    machine = describe_machine()
    results: list[Figures] = []
    options.out.mkdir(parents=True, exist_ok=True)
    with contextlib.nullcontext(options.work) if options.work else tempfile.TemporaryDirectory() as work:
        Path(work).mkdir(parents=True, exist_ok=True)
        for together in [names] if options.together else [[name] for name in names]:
            if time.monotonic() > ends_at:
                print(f"no time is left for {' '.join(together)}; give more --minutes", file=sys.stderr)
                continue
            print(f"measuring {' '.join(together)}", file=sys.stderr, flush=True)
            limit = min(ends_at, time.monotonic() + ARM_S * len(together))
            for found in run_together(together, Path(work).absolute(), options.out, limit):
                results.append(found | {"at": datetime.now(UTC).isoformat(timespec="seconds"), "machine": machine})
                with (options.out / RESULTS).open("a") as file:
                    print(json.dumps(results[-1]), file=file)
                print(table(results[-1:]), file=sys.stderr, flush=True)
    print(json.dumps(results, indent=1) if options.json else table(results))
    return int(any("error" in result for result in results))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # The arms then end too.
    raise SystemExit(main())
