import pytest

from p2prl.cli.node.doctor import Torch, judge
from p2prl.runtime.accelerator import GpuMemory

GOOD = Torch("2.13.0", "13.0", "RTX 4090", 89, 75)
FREE, BUSY = GpuMemory(24 * 10**9, 23 * 10**9), GpuMemory(24 * 10**9, 5 * 10**9)


@pytest.mark.parametrize(
    ("torch", "memory", "has_compiler", "says", "helps"),
    [
        (Torch("2.13.0+cpu", ""), FREE, True, "built for CPUs", "--install vllm"),
        (Torch("2.13.0", "13.0", why="The NVIDIA driver is too old"), FREE, True, "CUDA 13.0", "ubuntu-drivers"),
        (Torch("2.13.0", "13.0", why="unknown error"), FREE, True, "unknown error", "restart"),
        (Torch("2.13.0", "13.0", "GTX 1080", 61, 75), FREE, True, "GTX 1080 is too old", "CUDA_VISIBLE_DEVICES="),
        (GOOD, FREE, False, "C compiler", "apt install gcc"),
        (GOOD, BUSY, True, "5.0 of 24.0 GB", "nvidia-smi"),
        (GOOD, FREE, True, "RTX 4090, 24.0 GB", ""),
    ],
)
def test_trouble_has_a_name_and_a_command(
    torch: Torch, memory: GpuMemory, has_compiler: bool, says: str, helps: str
) -> None:
    found = judge(torch, memory, has_vllm=True, has_compiler=has_compiler)
    assert says in found.message and helps in found.fix
    assert found.level == ("warn" if helps else "ok")
