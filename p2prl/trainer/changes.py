"""Find what a step changed on the device that holds the weights, so that only the changes leave a GPU.

Weights are compared as 16-bit words, a chunk at a time. A delta codes a changed word's position as its rank when the chunk
is sorted by exponent class: the bf16 exponent, clamped to NUM_CLASSES values.

The delta is the one that `versions.deltas` makes of the two files, byte for byte.
"""

from pathlib import Path

import torch
from torch import Tensor

from p2prl.records import Hash
from p2prl.versions.deltas import delta
from p2prl.versions.deltas.delta_chunk import Changes, changes_of
from p2prl.versions.deltas.delta_format import CHUNK_WORDS
from p2prl.versions.deltas.delta_positions import LOWEST_BF16, NUM_CLASSES


class ChangeFinder:
    """Builds a delta from tensors before and after a step. `parent` is the hash of the weights before it."""

    def __init__(self, parent: Hash) -> None:
        self._parent = parent
        self._changes: list[Changes] = []
        self._waiting: list[Tensor] = []  # [2, N], before and after, for the chunk that is not full yet
        self._num_waiting = 0
        self._num_parameters = 0

    @torch.no_grad()
    def add(self, before: Tensor, after: Tensor) -> None:
        pair = torch.stack([tensor.detach().bfloat16().flatten().view(torch.int16) for tensor in (before, after)])
        self._num_parameters += pair.shape[1]
        while pair.shape[1]:
            room = CHUNK_WORDS - self._num_waiting
            self._waiting.append(pair[:, :room])
            self._num_waiting += self._waiting[-1].shape[1]
            pair = pair[:, room:]
            if self._num_waiting == CHUNK_WORDS:
                self._end_chunk()

    def write(self, parent: Hash, child: Hash, out: Path) -> delta.DeltaInfo | None:
        """Write the delta to `child`, once all tensors were added; return None where it starts from another parent."""
        if parent != self._parent:
            return None
        if self._waiting:
            self._end_chunk()
        return delta.write(out, self._changes, parent, child, self._num_parameters)

    def _end_chunk(self) -> None:
        pair = torch.cat(self._waiting, 1)
        self._waiting = []
        self._num_waiting = 0
        positions = (pair[0] != pair[1]).nonzero().flatten()
        # Bits 7 to 14 of a bf16.
        exponents = ((pair[0].int() >> 7) & 0xFF).clamp_(LOWEST_BF16, LOWEST_BF16 + NUM_CLASSES - 1)
        order = torch.argsort(exponents, stable=True)
        ranks = torch.empty_like(order)
        ranks[order] = torch.arange(len(order), device=order.device)
        ranks = ranks[positions].sort().values  # by exponent class, then by position
        positions = order[ranks]
        classes = torch.arange(NUM_CLASSES, device=order.device) + LOWEST_BF16
        firsts = torch.searchsorted(exponents[order], classes.int())
        old, new = (tensor[positions].cpu().numpy().view("<u2") for tensor in pair)
        self._changes.append(changes_of(ranks.cpu().numpy(), firsts.cpu().numpy(), old, new))
