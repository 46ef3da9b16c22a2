"""NVIDIA cards as torch describes them, for tests on machines without one.

`pretend_cards` changes what torch says in this process, and lets the probe ask this process instead of a child.
"""

from typing import NamedTuple

import pytest
import torch

from p2prl.runtime import accelerator

OLD_DRIVER = "The NVIDIA driver on your system is too old (found version 12040). Please update your GPU driver"


class Card(NamedTuple):
    name: str
    capability: tuple[int, int]
    total_bytes: int
    free_share: float = 0.95


RTX_4090 = Card("RTX 4090", (8, 9), 24 * 10**9)
RTX_3060 = Card("RTX 3060", (8, 6), 12 * 10**9)
T4 = Card("Tesla T4", (7, 5), 16 * 10**9)
GTX_1080 = Card("GTX 1080", (6, 1), 8 * 10**9)  # torch for CUDA 13 has no kernels for it


def pretend_cards(
    patch: pytest.MonkeyPatch, *cards: Card, visible: str = "", cuda: str | None = "13.0", error: str = ""
) -> None:
    plain_ones = torch.ones

    def ones(*shape, device="cpu", **options):
        if str(device).startswith("cuda:"):
            if cards[int(device[5:])].capability < (7, 5):
                raise RuntimeError("CUDA error: no kernel image is available for execution on the device\nSearch for")
            device = "cpu"
        return plain_ones(*shape, device=device, **options)

    def init() -> None:
        raise RuntimeError(error)

    def memory(index: int = 0) -> tuple[int, int]:
        return int(cards[index].free_share * cards[index].total_bytes), cards[index].total_bytes

    patch.setattr(torch, "ones", ones)
    patch.setattr(torch.version, "cuda", cuda)
    patch.setattr(torch.cuda, "init", init)
    patch.setattr(torch.cuda, "is_available", lambda: bool(cards))
    patch.setattr(torch.cuda, "device_count", lambda: len(cards))
    patch.setattr(torch.cuda, "get_device_name", lambda index: cards[index].name)
    patch.setattr(torch.cuda, "get_device_capability", lambda index: cards[index].capability)
    patch.setattr(torch.cuda, "mem_get_info", memory)
    patch.setattr(accelerator, "probe", accelerator.query_gpus)
    patch.setattr(accelerator, "_original_visible_devices", lambda: visible)
    patch.setenv(accelerator.VISIBLE, visible or "unchanged")
