import os

import pytest

from p2prl.cli.node.doctor import assess_gpu
from p2prl.models.attention import keep_attention_fused
from p2prl.runtime.accelerator import AMD_ATTENTION, query_gpus
from tests.pretended_cards import GTX_1080, OLD_DRIVER, RTX_4090, T4, pretend_cards


@pytest.mark.parametrize(
    ("cards", "torch", "vendor", "has_compiler", "says", "helps"),
    [
        ((), {"cuda": None}, "nvidia", True, "built for CPUs", "--install vllm"),
        ((), {"error": "Found no NVIDIA driver"}, "amd", True, "built for CUDA 13.0", "--install amd"),
        ((), {"error": OLD_DRIVER}, "nvidia", True, "CUDA 13.0", "ubuntu-drivers"),
        ((), {"error": "unknown error"}, "nvidia", True, "unknown error", "restart"),
        ((GTX_1080,), {}, "nvidia", True, "GTX 1080 is too old", "RTX 20"),
        ((RTX_4090,), {}, "nvidia", False, "C compiler", "apt install gcc"),
        ((RTX_4090._replace(free_share=0.25),), {}, "nvidia", True, "6.0 of 24.0 GB", "nvidia-smi"),
        ((RTX_4090,), {}, "nvidia", True, "RTX 4090, 24.0 GB, float32 and bfloat16", ""),
        ((T4,), {}, "nvidia", True, "T4, 16.0 GB, float32, ", ""),
    ],
)
def test_trouble_has_a_name_and_a_command(monkeypatch, cards, torch, vendor, has_compiler, says, helps) -> None:
    pretend_cards(monkeypatch, *cards, **torch)
    found = assess_gpu(query_gpus(), vendor, has_vllm=True, has_compiler=has_compiler)
    assert says in found.message and helps in found.fix
    assert found.level == ("warn" if helps else "ok")


def test_a_missing_compiler_matters_without_vllm_too(monkeypatch) -> None:
    pretend_cards(monkeypatch, RTX_4090)
    assert "slower" in assess_gpu(query_gpus(), "nvidia", has_vllm=False, has_compiler=False).message


def test_an_nvidia_card_without_vllm_is_told_how_to_get_it(monkeypatch) -> None:
    pretend_cards(monkeypatch, RTX_4090)
    found = assess_gpu(query_gpus(), "nvidia", has_vllm=False, has_compiler=True)
    assert found.level == "warn" and "--install vllm" in found.fix


def test_an_amd_card_without_fused_attention_is_named(monkeypatch) -> None:
    pretend_cards(
        monkeypatch, RTX_4090._replace(name="RX 7800")
    )  # whose tensors are the CPU's, which has no such kernel
    monkeypatch.setattr("torch.version.hip", "7.2")
    monkeypatch.setenv(AMD_ATTENTION, "0")
    found = assess_gpu(query_gpus(), "amd", has_vllm=False, has_compiler=True)
    assert "no fused attention" in found.message and "AOTRITON" in found.fix


@pytest.mark.parametrize("start", [query_gpus, keep_attention_fused.__wrapped__], ids=["probe", "engine or trainer"])
@pytest.mark.parametrize(("hip", "given", "wanted"), [("7.2", None, "1"), ("7.2", "0", "0"), (None, None, None)])
def test_amds_fused_attention_is_allowed_unless_the_user_forbids_it(monkeypatch, start, hip, given, wanted) -> None:
    monkeypatch.setattr(os, "environ", {AMD_ATTENTION: given} if given else {})
    monkeypatch.setattr("torch.version.hip", hip)
    start()
    assert os.environ.get(AMD_ATTENTION) == wanted
