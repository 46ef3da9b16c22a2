"""Detects this machine's GPUs by querying torch, since only the GPUs that torch can use matter.

`query_gpus` imports torch. The daemon and the CLI must not, so they run it in a subprocess through `probe`. nvidia-smi and
the kernel's files only indicate whether probing is worthwhile.
"""

import json
import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import NamedTuple

from p2prl.runtime.program import install_command
from p2prl.runtime.wsl import wsl_version

ROOT = Path("/")
VISIBLE = "CUDA_VISIBLE_DEVICES"
AMD_ATTENTION = "TORCH_ROCM_AOTRITON_ENABLE_EXPERIMENTAL"
PROBE_S = 180.0  # torch's first import from a slow disk
BFLOAT16_FROM = 80  # NVIDIA's compute capability 8.0, the RTX 30 series
CPU_BFLOAT16_FLAGS = {"avx512_bf16", "amx_bf16"}
MIN_AMD_BYTES = 3 * 10**9  # anything smaller is integrated graphics
WINDOWS_BYTES = 2**30  # GPU memory reserved for the Windows desktop


class Gpu(NamedTuple):
    """`capability`: 75 for NVIDIA's 7.5. `dtypes`: those that it computes in natively. `error`: why torch can't use it."""

    name: str = ""
    total_bytes: int = 0
    free_bytes: int = 0
    capability: int = 0
    dtypes: tuple[str, ...] = ()
    error: str = ""
    fuses_attention: bool = True


class Report(NamedTuple):
    """`build` of torch: "CUDA 13.0", "ROCm 7.2", or "" for CPUs. `gpus` are in torch's order; `error`: why there is none."""

    torch: str = ""
    build: str = ""
    gpus: tuple[Gpu, ...] = ()
    error: str = ""


def query_gpus(max_gpus: int | None = None) -> Report:
    """Query the first `max_gpus` GPUs in this process, which keeps some memory allocated on each afterwards."""
    import torch

    allow_amd_attention()
    hip = torch.version.hip
    build = f"ROCm {hip}" if hip else f"CUDA {torch.version.cuda}" if torch.version.cuda else ""
    try:
        if build and not torch.cuda.is_available():
            torch.cuda.init()  # raises the reason
    except (RuntimeError, AssertionError) as error:
        return Report(torch=torch.__version__, build=build, error=_first_line(error))
    gpus = []
    for index in range(torch.cuda.device_count() if torch.cuda.is_available() else 0)[:max_gpus]:
        gpu = Gpu(name=f"GPU {index}")
        try:
            major, minor = torch.cuda.get_device_capability(index)
            gpu = Gpu(name=torch.cuda.get_device_name(index), capability=10 * major + minor)
            torch.ones(1, device=f"cuda:{index}").sum().item()  # a GPU without kernels counts as available too
            free_bytes, total_bytes = torch.cuda.mem_get_info(index)
            dtypes = ("float32", "bfloat16") if hip or gpu.capability >= BFLOAT16_FROM else ("float32",)
            gpu = gpu._replace(fuses_attention=not hip or has_flash_kernel(f"cuda:{index}"))
            gpus.append(gpu._replace(total_bytes=total_bytes, free_bytes=free_bytes, dtypes=dtypes))
        except RuntimeError as error:
            gpus.append(gpu._replace(error=_first_line(error)))
    return Report(torch=torch.__version__, build=build, gpus=tuple(gpus))


def allow_amd_attention() -> None:
    """Let torch use fused attention on the AMD cards for which it calls that experimental, unless the user forbids it.

    torch reads the variable once, when it first chooses an attention kernel.
    """
    import torch

    if torch.version.hip:
        os.environ.setdefault(AMD_ATTENTION, "1")


@cache
def has_flash_kernel(device: str) -> bool:
    """Ask torch whether flash attention runs here. Every AMD GPU claims bfloat16, but many lack that kernel."""
    import torch

    heads = torch.ones(1, 2, 16, 64, dtype=torch.bfloat16, device=device)
    return torch.backends.cuda.can_use_flash_attention(
        torch.backends.cuda.SDPAParams(heads, heads, heads, None, 0.0, True, False)
    )


@cache
def probe() -> Report:
    """Run `query_gpus` in a subprocess. That takes seconds, so it is skipped if there is no sign of a GPU."""
    if not hinted_vendor() or os.environ.get(VISIBLE) in ("", "-1"):
        return Report()
    try:
        process = subprocess.run(
            [sys.executable, "-P", "-m", __name__], capture_output=True, timeout=PROBE_S, check=True
        )
        torch, build, gpus, error = json.loads(process.stdout.splitlines()[-1])
    except (OSError, subprocess.SubprocessError, ValueError, IndexError) as failure:
        return Report(error=f"torch does not answer: {_first_line(failure)}")
    decoded = (Gpu(*gpu) for gpu in gpus)
    return Report(torch, build, tuple(gpu._replace(dtypes=tuple(gpu.dtypes)) for gpu in decoded), error)


def gpus() -> dict[str, Gpu]:
    """Return the GPUs that work, by their names in CUDA_VISIBLE_DEVICES. Engine and trainer use the first one."""
    return {name: gpu for name, gpu in _named_gpus().items() if not gpu.error}


def first_gpu() -> Gpu:
    """Return the GPU that engine and trainer use; one without memory where there is none."""
    return next(iter(gpus().values()), Gpu())


def accelerator_bytes() -> int:
    return first_gpu().total_bytes


def cpu_dtypes() -> tuple[str, ...]:
    """Return the dtypes that the CPU multiplies natively. Emulated bfloat16 is several times slower than float32."""
    try:
        flags = set((ROOT / "proc/cpuinfo").read_text().split())
    except OSError:  # not Linux
        flags = set()
    return ("float32", "bfloat16") if flags & CPU_BFLOAT16_FLAGS else ("float32",)


def hide_unusable_gpus() -> None:
    """Keep child processes off the GPUs that the probe could not use, so that they work on the device that was planned."""
    named = _named_gpus()
    if probe().error or named != gpus():
        os.environ[VISIBLE] = ",".join(gpus())


def _named_gpus() -> dict[str, Gpu]:
    gpus = probe().gpus
    names = _original_visible_devices().split(",") if _original_visible_devices() else map(str, range(len(gpus)))
    return dict(zip(map(str.strip, names), gpus, strict=False))


@cache
def _original_visible_devices() -> str:
    """Return the user's choice of GPUs, as it was before any was hidden."""
    return os.environ.get(VISIBLE, "")


def why_gpu_unused(report: Report, vendor: str) -> tuple[str, str] | None:
    """Return why a GPU of this machine is unused, and the remedy; None if all are usable."""
    broken = next((gpu for gpu in report.gpus if gpu.error), None)
    if broken is None and (report.gpus or report == Report()):
        return None
    if report.torch and not report.build.startswith("ROCm" if vendor == "amd" else "CUDA"):
        message = f"torch {report.torch} is built for {report.build or 'CPUs'}, so the GPU is not used"
        return message, f"Run: {install_command('amd' if vendor == 'amd' else 'vllm')}"
    if broken is not None and "kernel image" in broken.error:
        return (
            f"{broken.name} is too old for torch {report.torch}, and is not used",
            "It takes the RTX 20 series or newer",
        )
    why = broken.error if broken else report.error
    if "driver" in why.lower() and vendor == "nvidia":
        where = "in Windows, never inside WSL" if wsl_version() else "on Ubuntu: sudo ubuntu-drivers install"
        message = f"the NVIDIA driver does not work with torch for {report.build}: {why}"
        return message, f"Update the driver ({where}) and restart the machine"
    tool = "rocm-smi" if vendor == "amd" else "nvidia-smi"
    return f"torch can't use the GPU: {why}", f"See what {tool} says; if it fails too, restart the machine"


def hinted_vendor() -> str:
    """Return "nvidia" or "amd" where the system shows a sign of such a GPU, else ""."""
    if nvidia_smi() or (ROOT / "dev/nvidiactl").exists():
        return "nvidia"
    for file in ROOT.glob("sys/class/drm/card*/device/mem_info_vram_total"):
        try:
            if int(file.read_text()) >= MIN_AMD_BYTES:
                return "amd"
        except OSError, ValueError:  # the GPU was removed or is suspended
            continue
    return "amd" if any(Path(sys.prefix).glob("lib/*/site-packages/torch-*rocm*")) else ""


def nvidia_smi() -> str | None:
    """Return the path of nvidia-smi. WSL keeps it in a folder that isn't on the PATH of services and SSH logins."""
    return shutil.which("nvidia-smi") or shutil.which(ROOT / "usr/lib/wsl/lib/nvidia-smi")


def forbid_spilling() -> None:
    """Bound torch's memory on the current GPU in WSL. Its driver spills into RAM instead of failing, which is very slow."""
    import torch

    if wsl_version() and torch.cuda.is_available():
        total_bytes = torch.cuda.mem_get_info()[1]
        torch.cuda.set_per_process_memory_fraction(max(0.5, 1 - WINDOWS_BYTES / total_bytes))


def _first_line(error: BaseException) -> str:
    return str(error).strip().partition("\n")[0][:300]


if __name__ == "__main__":
    print(json.dumps(query_gpus()))
