"""What the running batch needs of a model: next-token logits for a changing set of sequences."""

from collections.abc import Callable, Sequence
from typing import NamedTuple, Protocol

import torch
from torch import Tensor

from p2prl.rollout.engine import Images

Heartbeat = Callable[[], None]  # A long prefill calls this between its forward passes.


class CacheShape(NamedTuple):
    num_slots: int
    max_length: int


class Decoder(Protocol):
    """Keeps the KV cache of sequences in slots 0, 1, ..., under one version of the weights."""

    def resize(self, shape: CacheShape) -> None:
        """Make room for the sequences that are about to join. The shape also holds those that are there."""

    def prefill(self, texts: Sequence[Sequence[int]], heartbeat: Heartbeat, images: Sequence[Images] = ()) -> Tensor:
        """Put each text in the next free slot, and return the logits [len(texts), V] that follow them.

        `images` has those of each text, and the texts without any come first.
        """
        ...

    def step(self, parents: Sequence[int], tokens: Sequence[int]) -> Tensor:
        """Make slot `s` the sequence of slot `parents[s]` plus `tokens[s]`, free the others, and return logits [S, V]."""
        ...


def to_device(values: Sequence[int] | Sequence[Sequence[int]], device: torch.device) -> Tensor:
    """Return integers as a tensor, without waiting for the work that a CUDA device has queued."""
    return torch.tensor(values, dtype=torch.long).to(device, non_blocking=device.type == "cuda")
