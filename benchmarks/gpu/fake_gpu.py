"""`bin/bench fake-gpu`: the GPU path of Qwen3-1.7B under torch's fake tensors, with its memory beside the plan."""

import json
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from importlib.metadata import distribution
from pathlib import Path
from typing import Any

from benchmarks.harness.report import Figure, Report, benchmark
from p2prl.errors import ConfigError, P2prlError

CARDS = {"lora": 12 * 10**9, "full": 24 * 10**9}
# torch looks for a CUDA backend only once, so the library must be loaded before torch is imported.
START = """
import ctypes, runpy, sys
ctypes.CDLL(sys.argv.pop())
runpy.run_module("benchmarks.gpu.fake_gpu_run", run_name="__main__")
"""


@benchmark
def fake_gpu(report: Report) -> None:
    """Take Qwen3-1.7B through a turn of engine and trainer on a fake GPU. Needs g++ and a CPU build of torch."""
    figures = []
    for training in CARDS:
        for stage in stages(training):
            peak, planned, after = (f"{stage[key] / 1e9:.2f} GB" for key in ("peak", "planned", "after"))
            report.say(f"{training}, {stage['stage']}: {peak} at the peak, {planned} planned, and {after} afterwards")
            figure = Figure(
                name=f"{training}_{stage['stage'].replace(' ', '_')}",
                value=stage["peak"] / (stage["planned"] + stage["overhead"]),
                unit="",
                how="the peak of live tensors over the planned memory, with its overhead",
                target=1.0,
                details=stage,
            )
            figures.append(figure)
    report.finish(figures)


def stages(training: str) -> Iterator[dict[str, Any]]:
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-c", START, training, str(CARDS[training]), _build_backend(Path(folder))]
        with subprocess.Popen(command, cwd=Path(__file__).parents[2], stdout=subprocess.PIPE) as process:
            yield from map(json.loads, process.stdout)
        if process.returncode:
            raise P2prlError("the run on the fake GPU failed; see its error above")


def _build_backend(folder: Path) -> Path:
    torch = Path(distribution("torch").locate_file("torch"))
    if not shutil.which("g++") or (torch / "lib/libc10_cuda.so").exists():
        raise ConfigError("this benchmark needs g++ and a CPU build of torch. On a GPU, run bin/gpu-check instead")
    library = folder / "fake_cuda.so"
    source = Path(__file__).with_name("fake_cuda.cpp")
    linking = [f"-L{torch}/lib", f"-Wl,-rpath,{torch}/lib", "-lc10", "-ltorch_cpu"]
    subprocess.run(
        ["g++", "-std=c++20", "-shared", "-fPIC", f"-I{torch}/include", source, *linking, "-o", library], check=True
    )
    return library
