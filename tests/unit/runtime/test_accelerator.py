"""The plan, the election and the children all go by what torch can use, whatever nvidia-smi says."""

import os
from pathlib import Path

import pytest
import torch

from p2prl import recipe
from p2prl.config import NodeConfig
from p2prl.engines import BUILT_IN
from p2prl.errors import ConfigError
from p2prl.models.shape import MODELS
from p2prl.planning import hardware, machine
from p2prl.planning.engine import Model, Wish, decide
from p2prl.runtime import accelerator
from p2prl.runtime.accelerator import VISIBLE, Report, accelerator_bytes, gpus, hide_unusable_gpus
from p2prl.runtime.failure import is_out_of_memory
from tests.pretended_cards import GTX_1080, OLD_DRIVER, RTX_3060, RTX_4090, T4, pretend_cards


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv(VISIBLE, raising=False)
    monkeypatch.setattr(accelerator, "ROOT", tmp_path)
    return tmp_path


def put(file: Path, text: str) -> None:
    file.parent.mkdir(parents=True)
    file.write_text(text)
    file.chmod(0o755)


@pytest.mark.slow
def test_torch_is_asked_in_a_child_where_wsl_has_nvidia_smi_off_the_path(root: Path) -> None:
    assert accelerator.probe.__wrapped__() == Report(), "without a sign of a card, nobody is asked"
    put(root / "usr/lib/wsl/lib/nvidia-smi", "#!/bin/sh\necho '[N/A], [N/A]'\n")
    assert accelerator.probe.__wrapped__() == accelerator.query_gpus()


def test_an_amd_card_is_a_sign_and_graphics_in_the_processor_are_none(root: Path) -> None:
    put(root / "sys/class/drm/card0/device/mem_info_vram_total", f"{2**29}\n")
    assert accelerator.hinted_vendor() == ""
    put(root / "sys/class/drm/card1/device/mem_info_vram_total", f"{2**34}\n")
    assert accelerator.hinted_vendor() == "amd"


def test_with_a_driver_that_is_too_old_the_node_plans_and_ranks_as_a_cpu(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cards(monkeypatch, error=OLD_DRIVER)
    assert machine.measure_machine(NodeConfig()).machine.device == "cpu" and accelerator_bytes() == 0
    hide_unusable_gpus()
    assert os.environ[VISIBLE] == ""


def test_the_plan_is_for_the_card_that_works_not_for_the_largest(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cards(monkeypatch, RTX_3060, RTX_4090)
    assert machine.measure_machine(NodeConfig()).machine.free_bytes == hardware.measure().free_bytes < 12e9
    hide_unusable_gpus()
    assert os.environ[VISIBLE] == "unchanged"


def test_children_are_kept_off_a_card_without_kernels(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cards(monkeypatch, GTX_1080, RTX_3060, visible="2,GPU-8f")
    assert hardware.measure().device == "cpu"
    hide_unusable_gpus()
    assert os.environ[VISIBLE] == "GPU-8f" and list(gpus()) == ["GPU-8f"] and accelerator_bytes() == 12e9


@pytest.mark.parametrize(("card", "dtype"), [(T4, "float32"), (RTX_3060, "bfloat16")])
def test_a_card_gets_a_dtype_that_it_has(monkeypatch: pytest.MonkeyPatch, card, dtype: str) -> None:
    pretend_cards(monkeypatch, card)
    for module in (hardware, machine):
        monkeypatch.setattr(module, "installed", lambda: frozenset(BUILT_IN))
    planned = machine.plan_node(NodeConfig(), recipe.find("qwen-five-tasks")[0], MODELS["Qwen3 0.6B"]).engine
    assert (planned.engine, planned.dtype) == ("vllm", dtype)
    model = Model(10**8, 2, 2, 64, 2048, True)
    assert decide(Wish(engine="transformers"), hardware.measure(), model).dtype == dtype
    if card is T4:
        with pytest.raises(ConfigError, match="too old"):
            decide(Wish(engine="vllm", dtype="bfloat16"), hardware.measure(), model)


def test_an_old_card_is_not_asked_for_a_product_that_it_lacks(monkeypatch: pytest.MonkeyPatch) -> None:
    """int8 computes in bfloat16 on every card, and torch's `out_dtype` needs compute capability 8.0 for that."""
    from p2prl.models.tensor_cores import has_tensor_cores

    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: including_emulation)
    assert not has_tensor_cores("cuda")
    monkeypatch.setattr(torch.cuda, "is_bf16_supported", lambda including_emulation=True: True)
    assert has_tensor_cores("cuda") and not has_tensor_cores("cpu")


def test_in_wsl_torch_runs_out_of_memory_instead_of_spilling(monkeypatch: pytest.MonkeyPatch) -> None:
    pretend_cards(monkeypatch, RTX_3060)
    shares = []
    monkeypatch.setattr(torch.cuda, "set_per_process_memory_fraction", shares.append)
    for release in ("6.12.0-amd64", "6.6.87.2-microsoft-standard-WSL2"):
        monkeypatch.setattr("platform.release", lambda release=release: release)
        accelerator.forbid_spilling()
    assert shares == [pytest.approx(0.91, abs=0.01)]


def test_lack_of_memory_is_known_by_each_librarys_words() -> None:
    for text in ("CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling `cublasCreate(handle)`", "HIP out of memory."):
        assert is_out_of_memory(RuntimeError(text))
    assert not is_out_of_memory(RuntimeError("CUDA error: CUBLAS_STATUS_EXECUTION_FAILED"))
