"""The completions that are being generated, and the cache slot of each. Those with the same text so far share a slot."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from p2prl.rollout.decoding.decoder import CacheShape, Decoder, Heartbeat
from p2prl.rollout.decoding.slots import SlotDecoder
from p2prl.rollout.engine import Images, Stamps


@dataclass
class Row:
    """One completion."""

    prompt: Sequence[int]
    uniform: list[float]  # There is one random number for each token that the row may sample.
    stamps: Stamps
    images: Images = ()
    tokens: list[int] = field(default_factory=list)
    logprobs: list[float] = field(default_factory=list)
    has_stopped: bool = False
    slot: int = 0

    @property
    def is_finished(self) -> bool:
        return self.has_stopped or len(self.tokens) == len(self.uniform)


class RunningBatch:
    def __init__(self) -> None:
        self.rows: list[Row] = []
        self.shape = CacheShape(0, 0)  # The cache takes this shape when rows join next.
        self._decoder: Decoder | None = None
        self._emptied: SlotDecoder | None = None

    def drop_cache(self, *, keeps_graphs: bool = False) -> None:
        """Forget the KV cache. The next `advance` rebuilds it with the weights that are loaded then.

        With `keeps_graphs`, a compiled decoder keeps its memory, whose addresses its CUDA graphs have recorded.
        """
        decoder = self._decoder or self._emptied
        self._emptied = decoder if keeps_graphs and isinstance(decoder, SlotDecoder) and decoder.is_compiled else None
        self._decoder = None

    def advance(
        self, joining: Sequence[Row], new_decoder: Callable[[int, int], Decoder], heartbeat: Heartbeat
    ) -> Tensor:
        """Feed each row its newest token, take in the `joining` rows, and return the next logits [slots, V]."""
        if self._decoder is None:
            if self._emptied is not None and self._emptied.shape == self.shape:
                self._emptied.clear()
                self._decoder = self._emptied
            self._emptied = None  # The memory never holds two caches.
            self._decoder = self._decoder or new_decoder(*self.shape)
            self.rows += joining
            return self._prefill(self._decoder, self.rows, heartbeat, first_slot=0)
        # Rows that shared a slot fork when they sample different tokens.
        branches = assign_slots((row.slot, row.tokens[-1]) for row in self.rows)
        slots = {branch: slot for slot, branch in enumerate(branches)}
        for row in self.rows:
            row.slot = slots[row.slot, row.tokens[-1]]
        logits = self._decoder.step([parent for parent, _ in branches], [token for _, token in branches])
        if not joining:
            return logits
        self.rows += joining
        self._decoder.resize(self.shape)
        return torch.cat([logits, self._prefill(self._decoder, joining, heartbeat, first_slot=len(branches))])

    def _prefill(self, decoder: Decoder, rows: Sequence[Row], heartbeat: Heartbeat, first_slot: int) -> Tensor:
        # Different images have equal tokens.
        texts = [(tuple(image.hash for image in row.images), (*row.prompt, *row.tokens)) for row in rows]
        images = {text: row.images for text, row in zip(texts, rows, strict=True)}
        # Sorting puts texts with a common prefix into neighbouring slots.
        slots = {text: slot for slot, text in enumerate(sorted(set(texts)), first_slot)}
        for row, text in zip(rows, texts, strict=True):
            row.slot = slots[text]
        return decoder.prefill([ids for _, ids in slots], heartbeat, [images[text] for text in slots])


def assign_slots(branches: Iterable[tuple[int, int]]) -> list[tuple[int, int]]:
    """Order the distinct (parent slot, token) pairs so that as many as possible stay in their parent's slot."""
    distinct = list(dict.fromkeys(branches))
    staying = {branch[0]: branch for branch in distinct if branch[0] < len(distinct)}
    moving = (branch for branch in distinct if staying.get(branch[0]) != branch)
    return [staying.get(slot) or next(moving) for slot in range(len(distinct))]
