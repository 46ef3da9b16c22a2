"""Decoding over a preallocated KV cache, in which sequences of any length come and go.

Each sequence has a slot and starts at its column 0; a column is a token position. A step writes one column of each slot and
reads the rest in place. Keys and values are copied only when a sequence forks, or moves into a slot that became free.
"""

from collections.abc import Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import accumulate
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2prl.models.images.tower import ImageTower, forward_with_images
from p2prl.models.packed_attention import (
    AttentionLayer,
    as_bias,
    attend,
    causal_mask,
    common_prefix_length,
    packed_logits,
    recording,
)
from p2prl.rollout.decoding.decoder import CacheShape, Heartbeat, to_device
from p2prl.rollout.decoding.step import MIN_LENGTH, BucketedSteps, CompiledStep, Layers, bucket, decode_step
from p2prl.rollout.engine import Images

CLEARED_COLUMNS = 32  # Few columns are zeroed ahead of use, since CPU memory is committed only when written.
MAX_SPAN = 512  # This many tokens bound a span's mask, and its attention weights on a GPU without a fused kernel.


class Span(NamedTuple):
    """Tokens to prefill from column `start`. With `copies_prefix`, earlier columns are copied from the previous slot."""

    slot: int
    start: int
    tokens: Sequence[int]
    copies_prefix: bool

    @property
    def end(self) -> int:
        return self.start + len(self.tokens)


class SlotDecoder:
    """A `Decoder` that takes new sequences at any time."""

    def __init__(
        self,
        module: Any,
        device: torch.device,
        shape: CacheShape,
        *,
        prefill_tokens: int,
        compiled: CompiledStep | None,
        tower: ImageTower | None = None,
    ) -> None:
        self._tower = tower
        self._module = module
        self._device = device
        self._shape = shape
        self._compiled = compiled
        self._steps: BucketedSteps | None = None
        self._prefill_tokens = prefill_tokens
        self._lengths: list[int] = []  # Each slot in use has one length.
        self._shifts: list[int] = []  # After its images, a slot's positions differ from its columns by this.
        self._layers: Layers = {}
        self._num_cleared = 0

    @property
    def shape(self) -> CacheShape:
        return self._shape

    @property
    def is_compiled(self) -> bool:
        return self._compiled is not None

    def clear(self) -> None:
        """Free all slots. Broken weights may have left values that no mask hides."""
        self._lengths = []
        self._shifts = []
        for stored in self._tensors():
            stored.zero_()

    def resize(self, shape: CacheShape) -> None:
        if shape == self._shape:
            return
        self._shape = shape
        self._steps = None
        self._num_cleared = max(self._lengths)
        used = (slice(len(self._lengths)), slice(None), slice(self._num_cleared))
        # Tensors are replaced one at a time, so that the memory never holds two caches.
        for layer in self._layers.values():
            for number, old in enumerate(layer):
                layer[number] = self._allocate(old[:, :, 0])
                layer[number][used] = old[used]

    def prefill(self, texts: Sequence[Sequence[int]], heartbeat: Heartbeat, images: Sequence[Images] = ()) -> Tensor:
        first_slot = len(self._lengths)
        self._lengths += map(len, texts)
        self._clear_columns(max(self._lengths))
        self._shifts += [0] * len(texts)
        filled = self._prefill_images(texts, images, first_slot, heartbeat) if any(images) else {}
        logits = []
        for spans in _prefill_passes(texts, first_slot, self._prefill_tokens, filled):
            if logits:
                heartbeat()
            ids = [token for span in spans for token in span.tokens]
            positions = [column + self._shifts[span.slot] for span in spans for column in range(span.start, span.end)]
            ends = accumulate(len(span.tokens) for span in spans)
            last_token_indices = [
                end - 1 for span, end in zip(spans, ends, strict=True) if span.end == self._lengths[span.slot]
            ]
            inputs = (to_device(values, self._device) for values in (ids, positions, last_token_indices))
            logits.append(packed_logits(self._module, *inputs, attention=partial(self._attend_spans, spans)))
        return torch.cat(logits)

    def _prefill_images(
        self, texts: Sequence[Sequence[int]], images: Sequence[Images], first_slot: int, heartbeat: Heartbeat
    ) -> dict[int, int]:
        """Fill slots up to the end of their images, unless the slot before has the same. Return these ends, by slot."""
        assert self._tower is not None
        filled = {}
        previous = None
        shift = 0
        for slot, (text, own) in enumerate(zip(texts, images, strict=True), first_slot):
            if not own:
                continue
            encoded = self._tower.encode(own)
            ids = text[: encoded.end_in(text)]
            if (encoded.hashes, ids) != previous:
                previous = encoded.hashes, ids
                filled[slot] = len(ids)
                arguments = recording(partial(self._store_start, slot))
                _, shift = forward_with_images(self._module, to_device([ids], self._device), encoded, **arguments)
                heartbeat()
            self._shifts[slot] = shift
        return filled

    def _store_start(self, slot: int, layer: AttentionLayer, key: Tensor, value: Tensor) -> None:
        for stored, added in zip(self._by_column(layer, key, value), (key, value), strict=True):
            stored[slot, : len(added)] = added

    def _by_column(self, layer: AttentionLayer, key: Tensor, value: Tensor) -> list[Tensor]:
        """Return a layer's keys and values [slots, columns, heads, head_dim], which the first call makes like these."""
        if layer.number not in self._layers:
            self._layers[layer.number] = [self._allocate(key), self._allocate(value)]
        return [tensor.transpose(1, 2) for tensor in self._layers[layer.number]]

    def step(self, parents: Sequence[int], tokens: Sequence[int]) -> Tensor:
        """Make slot `s` the sequence of slot `parents[s]` plus `tokens[s]`, and return the next logits [S, V]."""
        self._copy_slots(parents)
        columns = [self._lengths[parent] for parent in parents]
        self._lengths = [column + 1 for column in columns]
        self._shifts = [self._shifts[parent] for parent in parents]
        positions = [column + shift for column, shift in zip(columns, self._shifts, strict=True)]
        longest = max(self._lengths)
        if self._compiled is None:
            self._clear_columns(longest)
            inputs = to_device([tokens, columns, positions], self._device)
            key_columns = torch.arange(longest, device=self._device)
            return decode_step(self._module, self._layers, inputs, key_columns, min(self._lengths))
        self._steps = self._steps or BucketedSteps(self._compiled, self._layers, self._device, self._shape.num_slots)
        return self._steps(tokens, columns, positions, min(bucket(longest, MIN_LENGTH), self._shape.max_length))

    def _attend_spans(
        self, spans: Sequence[Span], layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor
    ) -> Tensor:
        """One layer's attention during prefill: cache each span's keys and values, then attend within its slot."""
        keys, values = self._by_column(layer, key, value)
        sizes = [len(span.tokens) for span in spans]

        @cache
        def bias(start: int, end: int) -> Tensor:
            columns = torch.arange(end, device=self._device)
            return as_bias(causal_mask(columns[start:], columns, layer.window), query.dtype)

        outputs = []
        for span, queries, *new in zip(spans, query.split(sizes), key.split(sizes), value.split(sizes), strict=True):
            for stored, added in zip((keys, values), new, strict=True):
                if span.copies_prefix:
                    stored[span.slot, : span.start] = stored[span.slot - 1, : span.start]
                stored[span.slot, span.start : span.end] = added
            prefix = (span.slot, slice(span.end))
            outputs.append(attend(layer, queries, keys[prefix], values[prefix], bias(span.start, span.end)))
        return torch.cat(outputs)

    def _allocate(self, like: Tensor) -> Tensor:
        _, num_heads, head_dim = like.shape
        num_slots, max_length = self._shape
        # Without spare room, torch would compile again for a step that uses the whole cache.
        if self._compiled is not None:
            return like.new_zeros(num_slots + 1, num_heads, max_length + 1, head_dim)
        stored = like.new_empty(num_slots, num_heads, max_length, head_dim)
        stored[:, :, : self._num_cleared] = 0
        return stored

    def _tensors(self) -> Iterator[Tensor]:
        return (stored for layer in self._layers.values() for stored in layer)

    def _clear_columns(self, needed: int) -> None:
        """Zero the columns that attention is about to read: a mask does not hide a NaN in uninitialised memory."""
        if self._compiled is None and needed > self._num_cleared:
            for stored in self._tensors():
                stored[:, :, self._num_cleared : needed + CLEARED_COLUMNS] = 0
            self._num_cleared = needed + CLEARED_COLUMNS

    def _copy_slots(self, parents: Sequence[int]) -> None:
        moves = [(slot, parent) for slot, parent in enumerate(parents) if slot != parent]
        if moves:
            targets, sources = to_device(moves, self._device).unbind(1)
            length = max(self._lengths[parent] for _, parent in moves)
            for stored in self._tensors():
                used = stored[:, :, :length]
                used[targets] = used.index_select(0, sources)


def _prefill_passes(
    texts: Sequence[Sequence[int]], first_slot: int, budget: int, filled: Mapping[int, int]
) -> Iterator[list[Span]]:
    """Split texts into forward passes of at most `budget` tokens, skipping the prefix shared with the previous text.

    A slot that is `filled` up to some column goes on from there, and shares nothing.
    """
    spans: list[Span] = []
    room = budget
    previous: Sequence[int] = ()
    for slot, text in enumerate(texts, first_slot):
        # The last token must run, for its logits.
        num_shared = 0 if slot in filled else common_prefix_length(previous, text[:-1])
        start = filled.get(slot, num_shared)
        while start < len(text):
            if not room:
                yield spans
                spans = []
                room = budget
            tokens = text[start : start + min(room, MAX_SPAN)]
            spans.append(Span(slot, start, tokens, copies_prefix=num_shared > 0 and start == num_shared))
            start += len(tokens)
            room -= len(tokens)
        previous = text
    yield spans
