"""Run a prompt once for all of its completions through the model's own cache, for models that `packing` can't serve.

Values and gradients are those of one plain pass over whole rows, up to rounding: a prompt's cache does not depend on what
follows, and the gradients of all its completions add up in it.
"""

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor

from p2prl.models.architecture import cache_argument

_MIN_COLUMNS = 16  # A prompt with fewer tokens is not worth sharing.
_MIN_SAVING = 0.25  # If it saves a smaller share of all tokens, the second pass does not pay.
# The KV cache takes this share of a token's memory, and each completion copies its prompt's cache.
_KEYS_AND_VALUES = 0.1


def cheaper_micro_batches(
    by_length: list[list[int]], budget: int, group: Sequence[int], prompt: Sequence[int], length: Sequence[int]
) -> list[list[int]]:
    """Return micro-batches that keep each group's rows together, unless those in `by_length` cost fewer tokens."""

    def tokens(rows: list[int]) -> float:
        shared = min(prompt[row] for row in rows) - 1
        whole = len(rows) * max(length[row] for row in rows)
        saved = (len(rows) - len({group[row] for row in rows})) * shared
        is_worthwhile = shared >= _MIN_COLUMNS and saved >= _MIN_SAVING * whole
        return whole - is_worthwhile * (1 - _KEYS_AND_VALUES) * saved

    if len(by_length) < 2 or max(prompt) <= _MIN_COLUMNS:
        return by_length
    by_group: list[list[int]] = []
    for row in sorted(range(len(group)), key=lambda row: (prompt[row], group[row], -length[row])):
        if not by_group or tokens([*by_group[-1], row]) > budget:
            by_group.append([])
        by_group[-1].append(row)
    return min(by_length, by_group, key=lambda batches: sum(map(tokens, batches)))


def distinct_rows(ids: Tensor, rows: Tensor) -> tuple[Tensor, Tensor]:
    """Return the distinct rows of ids [B, T], and for each of `rows` its number among them."""
    distinct, number = torch.unique(ids, dim=0, return_inverse=True)
    return distinct, number[rows]


def distinct_prompts(ids: Tensor, num_columns: int) -> tuple[Tensor, Tensor] | None:
    """Return the distinct prompts [U, num_columns] and each row's number among them; None where sharing doesn't pay."""
    if num_columns < _MIN_COLUMNS:
        return None
    distinct, number = torch.unique(ids[:, :num_columns], dim=0, return_inverse=True)
    saved = (len(ids) - len(distinct)) * num_columns
    return (distinct, number) if saved >= _MIN_SAVING * ids.numel() else None


def run_prompts(module: torch.nn.Module, distinct: Tensor, number: Tensor) -> tuple[Any, Tensor]:
    """Return a cache with the keys and values of each row's prompt, and a 0 that depends on the pass's result.

    With the 0 in a loss, the backward pass enters each layer by its output, which is where FSDP gathers its weights.
    """
    from transformers import DynamicCache  # Only a trainer process has transformers.

    model: Any = module
    cache: Any = DynamicCache(config=model.config)
    past = cache_argument(model, cache)
    result = model(input_ids=distinct, use_cache=True, logits_to_keep=number[:1] * 0, **past).logits
    cache.reorder_cache(number)
    return cache, result[:0].sum()
