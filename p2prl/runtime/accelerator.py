"""Find the memory of this machine's GPUs, and recognise that memory ran out, without loading torch.

In: `nvidia-smi`; for AMD's GPUs the kernel's files, where torch is the build for them; CUDA_VISIBLE_DEVICES. Out: bytes of
each GPU that a program may use, and of the largest.
"""

import os
import shutil
import subprocess
from functools import cache
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

SYSTEM = Path("/sys/class/drm")
VISIBLE = "CUDA_VISIBLE_DEVICES"


class GpuMemory(NamedTuple):
    """Zeros without a GPU."""

    total_bytes: int = 0
    free_bytes: int = 0


@cache
def accelerator_bytes() -> int:
    """Return the memory of the largest GPU in bytes, 0 without one."""
    return gpu_memory().total_bytes


def gpu_memory() -> GpuMemory:
    return max([*gpus().values(), GpuMemory()])


def gpus() -> dict[str, GpuMemory]:
    """Return the GPUs that a program may use, by their names in CUDA_VISIBLE_DEVICES."""
    found = {
        str(number): each for number, each in enumerate(_nvidia() or (_amd() if "rocm" in version("torch") else []))
    }
    chosen = os.environ.get(VISIBLE)
    if chosen is None:
        return found
    largest = max(found.values(), default=GpuMemory())  # for one that is chosen by its long name
    return {name: found.get(name, largest) for name in chosen.split(",") if name in found or name.startswith("GPU-")}


def nvidia_smi() -> str | None:
    """WSL keeps it in a folder that services and SSH logins don't have on their PATH."""
    return shutil.which("nvidia-smi") or shutil.which("/usr/lib/wsl/lib/nvidia-smi")


def _nvidia() -> list[GpuMemory]:
    program = nvidia_smi()
    if program is None:
        return []
    query = [program, "--query-gpu=memory.total,memory.free", "--format=csv,noheader,nounits"]
    try:
        found = subprocess.run(query, capture_output=True, text=True, timeout=10, check=True).stdout
        pairs = [line.split(",") for line in found.splitlines() if line.strip()]
        return [GpuMemory(int(total) * 2**20, int(free) * 2**20) for total, free in pairs]
    except (OSError, subprocess.SubprocessError, ValueError):  # a driver that does not answer: this node counts as CPU
        return []


def _amd() -> list[GpuMemory]:
    found = []
    for file in SYSTEM.glob("card*/device/mem_info_vram_total"):
        try:
            total = int(file.read_text())
            used = int(file.with_name("mem_info_vram_used").read_text())
        except (OSError, ValueError):  # the card was taken away, or sleeps
            continue
        found.append(GpuMemory(total, total - used))
    return found


def is_out_of_memory(error: BaseException) -> bool:
    """Recognise it by its type on a GPU, and by torch's words on a CPU."""
    words = str(error).lower()
    return isinstance(error, MemoryError) or "allocate memory" in words or "out of memory" in words
