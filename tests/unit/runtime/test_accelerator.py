"""GPU memory is announced, so that the ablest peer leads; a machine without a GPU announces none."""

from pathlib import Path

import pytest

from p2prl.runtime import accelerator
from p2prl.runtime.accelerator import GpuMemory, accelerator_bytes, gpu_memory

MIB = 2**20


@pytest.mark.parametrize(
    ("script", "found"),
    [
        ("echo 24564, 20000; echo 8192, 8000", GpuMemory(24564 * MIB, 20000 * MIB)),
        ("echo '[N/A], [N/A]'", GpuMemory()),
        ("exit 9", GpuMemory()),
        ("echo", GpuMemory()),
    ],
)
def test_the_largest_gpu_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, script: str, found: GpuMemory) -> None:
    program = tmp_path / "nvidia-smi"
    program.write_text(f"#!/bin/sh\n{script}\n")
    program.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin:/usr/bin")
    assert gpu_memory() == found
    assert accelerator_bytes.__wrapped__() == found.total_bytes


def test_a_machine_without_nvidia_has_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert gpu_memory() == GpuMemory()


def test_an_amd_gpu_counts_with_the_torch_for_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    for card, total in (("card0", 2**29), ("card1", 2**34)):
        (tmp_path / card / "device").mkdir(parents=True)
        (tmp_path / card / "device" / "mem_info_vram_total").write_text(f"{total}\n")
        (tmp_path / card / "device" / "mem_info_vram_used").write_text("1000\n")
    monkeypatch.setattr(accelerator, "SYSTEM", tmp_path)
    assert gpu_memory() == GpuMemory()
    monkeypatch.setattr(accelerator, "version", lambda package: "2.13.0+rocm7.2")
    assert gpu_memory() == GpuMemory(2**34, 2**34 - 1000)
