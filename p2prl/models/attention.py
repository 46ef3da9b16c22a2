"""Keep attention on a fused kernel, whose memory grows linearly with the length, as the memory planner assumes.

Without a mask, transformers asks torch for grouped-query attention. On a GPU only the flash kernel has that, and it needs 16
bits and a GPU with bfloat16. Else torch falls back to plain attention, which keeps every attention weight for the backward
pass: twice the activations at 2,000 tokens. With keys and values repeated for each head, the memory-efficient kernel runs.
"""

from functools import cache
from typing import Any

import torch
from torch import Tensor

from p2prl.models.transformers_internals import Internal, forbid_sdpa
from p2prl.runtime.accelerator import allow_amd_attention, has_flash_kernel

MAX_FLASH_HEAD = 256  # The flash kernel refuses larger heads, which Gemma 4 has.
CAPPED_FAMILIES = {"gemma2": "Gemma2PreTrainedModel", "vaultgemma": "VaultGemmaPreTrainedModel"}


@cache
def keep_attention_fused() -> None:
    """Have transformers repeat keys and values in this process wherever the flash kernel can't run.

    Also switch off cuDNN's attention, which torch prefers on an H100. It builds a plan for every new length, and each
    decoding step has one.
    """
    allow_amd_attention()
    torch.backends.cuda.enable_cudnn_sdp(False)
    wants_groups = Internal.GROUPED_QUERIES.find()

    def use_groups(attention_mask: Tensor | None, key: Tensor, *more: Any) -> bool:
        return wants_groups(attention_mask, key, *more) and (not key.is_cuda or _has_flash(key.dtype))

    if wants_groups is not None:
        Internal.GROUPED_QUERIES.replace(use_groups)


def keep_scores_capped(config: Any) -> None:
    """Keep Gemma 2 off fused attention, with which older releases of transformers silently drop its cap on the scores."""
    import transformers

    if family := CAPPED_FAMILIES.get(config.get_text_config().model_type):
        forbid_sdpa(getattr(transformers, family))


def fuses_grouped_queries(key: Tensor, *, is_masked: bool) -> bool:
    """Whether torch has a fused kernel for fewer key heads than query heads."""
    return key.is_cpu or (key.is_cuda and not is_masked and key.shape[-1] <= MAX_FLASH_HEAD and _has_flash(key.dtype))


def has_varlen_kernel(query: Tensor, value: Tensor) -> bool:
    """Whether torch's flash kernel can attend within many sequences of different lengths in one call."""
    head_size = query.shape[-1]
    fits = head_size == value.shape[-1] and head_size <= MAX_FLASH_HEAD and head_size % 8 == 0
    return (
        query.is_cuda and query.dtype == torch.bfloat16 and fits and not torch.version.hip and _has_flash(query.dtype)
    )


def _has_flash(dtype: torch.dtype) -> bool:
    is_narrow = dtype != torch.float32 or torch.is_autocast_enabled("cuda")
    if torch.version.hip:
        return is_narrow and has_flash_kernel("cuda")
    return is_narrow and torch.cuda.is_bf16_supported(including_emulation=False)
