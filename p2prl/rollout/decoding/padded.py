"""Decoding on left-padded batches with transformers' own cache, which also serves recurrent and hybrid models."""

import inspect
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor
from transformers import DynamicCache

from p2prl.models.architecture import cache_argument
from p2prl.rollout.decoding.decoder import Decoder, Heartbeat, to_device
from p2prl.rollout.engine import Images


class PaddedDecoder(Decoder):
    """A `Decoder` for one batch: it is prefilled once, and no sequence joins later."""

    def __init__(self, module: Any, device: torch.device, *, pad_id: int, prefill_tokens: int, caches: bool) -> None:
        """`prefill_tokens`: the limit per forward pass; 0 for none. `step` requires `caches`."""
        self._module = module
        self._device = device
        self._pad_id = pad_id
        self._prefill_tokens = prefill_tokens
        self._cache = DynamicCache(config=module.config) if caches else None
        self._cache_argument = cache_argument(module, self._cache)
        self._arguments = inspect.signature(module.forward).parameters.keys()
        self._mask = torch.empty(0)  # [S, T]: 0 for padding
        self._is_padded = False

    def prefill(self, texts: Sequence[Sequence[int]], heartbeat: Heartbeat, images: Sequence[Images] = ()) -> Tensor:
        assert not any(images), "the engine refuses them"
        longest = max(map(len, texts))
        ids = to_device([[self._pad_id] * (longest - len(text)) + list(text) for text in texts], self._device)
        self._mask = to_device([[0] * (longest - len(text)) + [1] * len(text) for text in texts], self._device)
        self._is_padded = min(map(len, texts)) < longest
        width = max(1, self._prefill_tokens // len(texts)) if self._prefill_tokens else longest
        logits = self._forward(ids[:, :width], self._mask[:, :width])
        for start in range(width, longest, width):
            heartbeat()
            logits = self._forward(ids[:, start : start + width], self._mask[:, : start + width])
        return logits

    def step(self, parents: Sequence[int], tokens: Sequence[int]) -> Tensor:
        assert self._cache is not None
        if list(parents) != list(range(len(self._mask))):
            order: Any = to_device(parents, self._device)
            self._cache.reorder_cache(order)
            self._mask = self._mask[order]
        self._mask = torch.cat([self._mask, self._mask.new_ones(len(parents), 1)], 1)
        return self._forward(to_device(tokens, self._device)[:, None], self._mask)

    def _forward(self, ids: Tensor, mask: Tensor) -> Tensor:
        optional = {
            "position_ids": (mask.cumsum(1)[:, -ids.shape[1] :] - 1).clamp(min=0),
            "logits_to_keep": 1,
        }
        output = self._module(
            input_ids=ids,
            attention_mask=mask if self._is_padded else None,
            use_cache=self._cache is not None,
            **self._cache_argument,
            **{name: value for name, value in optional.items() if name in self._arguments},
        )
        return output.logits[:, -1]
