"""The names of transformers that p2prl uses although they are not public, and what is lost without each.

Any release may drop one. Its first use then prints a notice, and the caller takes a slower way where there is one.
"""

import pkgutil
import sys
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from enum import Enum
from functools import cache
from typing import Any
from unittest.mock import patch


class Internal(Enum):
    """Each value has a name as "module:attribute", and the consequence if it is missing."""

    ATTENTION_CHOICE = (
        "transformers:PreTrainedConfig._attn_implementation",
        "packing and continuous batching are switched off",
    )
    SDPA_SUPPORT = (
        "transformers:PreTrainedModel._supports_sdpa",
        "transformers alone chooses the attention of Gemma 2",
    )
    FLOAT32_TENSORS = (
        "transformers:PreTrainedModel._keep_in_fp32_modules_strict",
        "a model with stored buffers is converted in float32, which takes twice the memory",
    )
    GROUPED_QUERIES = (
        "transformers.integrations.sdpa_attention:use_gqa_in_sdpa",
        "attention may take more memory than planned on a GPU without flash attention",
    )
    KERNEL_DECORATOR = (
        "transformers.integrations.hub_kernels:use_kernel_func_from_hub_with_fallback",
        "transformers alone decides when an optional GPU kernel runs",
    )
    EXPERTS_PRODUCT = (
        "transformers.integrations.moe:_grouped_mm",
        "the memory of a mixture of experts is estimated instead of counted",
    )
    NO_INITIALISATION = (
        "transformers.initialization:no_init_weights",
        "counting a model's memory takes longer, or gives way to an estimate",
    )
    REVERT_CONVERSION = (
        "transformers.core_model_loading:revert_weight_conversion",
        "exports name their tensors as transformers' modules do, which other programs may not read",
    )
    GGUF_READER = (
        "transformers.modeling_gguf_pytorch_utils:load_gguf_checkpoint",
        "GGUF models can't be converted",
    )

    def __init__(self, path: str, consequence: str) -> None:
        self.path = path
        self.consequence = consequence

    @property
    def attribute(self) -> str:
        return self.path.replace(":", ".").rpartition(".")[2]

    def exists(self) -> bool:
        """Whether the installed transformers has this name. If not, a notice goes to stderr, which a node logs."""
        try:
            pkgutil.resolve_name(self.path)
        except ImportError, AttributeError:
            _give_notice(self)
            return False
        return True

    def find(self) -> Any:
        """Return the function of this name, or None."""
        return pkgutil.resolve_name(self.path) if self.exists() else None

    def replace(self, function: Any) -> None:
        """Put another function in the place of one that exists, for the rest of this process."""
        setattr(pkgutil.resolve_name(self.path.partition(":")[0]), self.attribute, function)


@cache
def _give_notice(internal: Internal) -> None:
    print(f"p2prl: this transformers lacks {internal.path}, so {internal.consequence}", file=sys.stderr, flush=True)


@contextmanager
def replaced(internal: Internal, function: Any) -> Iterator[None]:
    """Within, transformers calls `function` instead of its own, if it has that."""
    with patch(internal.path.replace(":", "."), function) if internal.exists() else nullcontext():
        yield


def attention_name(config: Any) -> str:
    """Return the attention that a model has chosen, such as "sdpa" or "eager"; "" if that can't be told."""
    return config._attn_implementation if Internal.ATTENTION_CHOICE.exists() else ""


def forbid_sdpa(family: Any) -> None:
    """Keep the models that derive from this class from choosing torch's fused attention."""
    if Internal.SDPA_SUPPORT.exists():
        family._supports_sdpa = False


@contextmanager
def kept_in_float32(model_class: Any, names: list[str]) -> Iterator[bool]:
    """Within, models of this class load these tensors in float32, whatever the others get. Yields whether they do."""
    internal = Internal.FLOAT32_TENSORS
    if not internal.exists():
        yield not names
        return
    with patch.object(model_class, internal.attribute, [*(getattr(model_class, internal.attribute) or ()), *names]):
        yield True
