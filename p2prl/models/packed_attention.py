"""Run a transformers model on packed tokens: one row without padding, with attention computed by the caller.

Apart from attention, a transformer treats each token alone. So the trainer can pack a micro-batch into a prefix tree, and the
engine can keep its own KV cache, both on the model's unchanged code. transformers' attention interface is the hook. A model
that mixes tokens in any other way fails the probes (comparisons with plain transformers), and runs on padded batches.
"""

import inspect
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any, NamedTuple, Protocol

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from p2prl.models.attention import fuses_grouped_queries
from p2prl.models.transformers_internals import attention_name

SLIDING = "sliding_attention"
LAYER_TYPES = {"full_attention", SLIDING}


class AttentionLayer(NamedTuple):
    number: int
    scale: float | None
    window: int | None  # sliding window size, including the token itself


class PackedAttention(Protocol):
    def __call__(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """Return the attention's output. All four tensors are [tokens, heads, head_dim]."""
        ...


# This is given a layer's keys and values [tokens, heads, head_dim], in a pass with the model's own attention.
Recorder = Callable[[AttentionLayer, Tensor, Tensor], None]


def recording(record: Recorder) -> dict[str, Any]:
    """Return the arguments with which a pass over one row calls `record`. Checkpointed layers would keep no cache."""
    _install()
    return {"attention_recorder": record, "logits_to_keep": 1}


def may_pack(module: Any) -> bool:
    """Whether the model's config allows packing. A short probe can't see chunks or sparse attention over long texts."""
    config = module.config.get_text_config()
    layer_types = getattr(config, "layer_types", None) or getattr(config, "layers_block_type", None) or ()
    return (
        attention_name(config) == "sdpa"
        and module.is_backend_compatible()
        and set(layer_types) <= LAYER_TYPES
        and not getattr(config, "attention_chunk_size", None)
        and {"position_ids", "logits_to_keep"} <= inspect.signature(module.forward).parameters.keys()
    )


def packed_logits(module: Any, ids: Tensor, positions: Tensor, wanted: Tensor, attention: PackedAttention) -> Tensor:
    """Return the model's output [W, V] at the indices `wanted` [W] of the tokens `ids` [N]."""
    if not torch.compiler.is_compiling():
        _install()
    output = module(
        input_ids=ids[None],
        position_ids=positions[None],
        attention_mask=torch.ones(1, 1, 1, 1, dtype=torch.bool, device=ids.device),  # given a 4D mask, it builds none
        use_cache=False,
        logits_to_keep=wanted,
        packed_attention=attention,
    )
    return output.logits[0]


def attend(layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor, bias: Tensor | None) -> Tensor:
    """Attention within one sequence of [tokens, heads, head_dim], with an additive mask [Q, K]; None is causal."""
    query, key, value = (tensor.transpose(0, 1)[None] for tensor in (query, key, value))
    num_repeats = query.shape[1] // key.shape[1]
    if num_repeats > 1 and not fuses_grouped_queries(key, is_masked=bias is not None):
        # As in transformers, a single head is repeated without a copy.
        key, value = (each[:, :, None].expand(-1, -1, num_repeats, -1, -1).flatten(1, 2) for each in (key, value))
    is_grouped = query.shape[1] != key.shape[1]
    output = scaled_dot_product_attention(
        query, key, value, attn_mask=bias, is_causal=bias is None, scale=layer.scale, enable_gqa=is_grouped
    )
    return output[0].transpose(0, 1)


def causal_mask(query_positions: Tensor, key_positions: Tensor, window: int | None) -> Tensor:
    """Return which keys each query may see by position alone: bool [Q, K]."""
    is_past = key_positions <= query_positions[:, None]
    return is_past & (key_positions > query_positions[:, None] - window) if window else is_past


def as_bias(mask: Tensor, dtype: torch.dtype) -> Tensor:
    """Return an additive mask. All layers can share it, whereas torch converts and saves a boolean one in each."""
    return torch.zeros(mask.shape, dtype=dtype, device=mask.device).masked_fill_(~mask, float("-inf"))


def common_prefix_length(first: Sequence[int], second: Sequence[int]) -> int:
    differences = (index for index, (one, other) in enumerate(zip(first, second, strict=False)) if one != other)
    return next(differences, min(len(first), len(second)))


def _describe(layer: Any, arguments: dict[str, Any]) -> AttentionLayer:
    types = getattr(layer.config, "layer_types", None)
    slides = not types or types[layer.layer_idx] == SLIDING
    configured = getattr(layer.config, "sliding_window", None) if slides else None
    return AttentionLayer(layer.layer_idx, arguments.get("scaling"), arguments.get("sliding_window", configured))


def run_packed(layer: Any, query: Tensor, key: Tensor, value: Tensor, arguments: dict[str, Any]) -> Tensor:
    """Call the `packed_attention` of a pass with a layer's tensors, which are [1, heads, tokens, head_dim]."""
    packed: PackedAttention = arguments["packed_attention"]
    return packed(_describe(layer, arguments), *_by_token(query, key, value)).contiguous()[None]


def _by_token(*tensors: Tensor) -> list[Tensor]:
    """The last tensor is the values, whose dtype all get."""
    return [tensor.squeeze(0).transpose(0, 1).to(tensors[-1].dtype) for tensor in tensors]


@cache
def _install() -> None:
    """Wrap transformers' SDPA attention. Calls that bring no `packed_attention` pass through unchanged."""
    from transformers import AttentionInterface

    plain = AttentionInterface()["sdpa"]

    def forward(
        layer: Any, query: Tensor, key: Tensor, value: Tensor, *args: Any, **kwargs: Any
    ) -> tuple[Tensor, None]:
        record: Recorder | None = kwargs.pop("attention_recorder", None)
        if record is not None:
            record(_describe(layer, kwargs), *_by_token(key, value))
        if kwargs.get("packed_attention") is None:
            return plain(layer, query, key, value, *args, **kwargs)
        # A compiled layer brings a `run_packed` that the compiler leaves alone.
        return kwargs.get("run_packed", run_packed)(layer, query, key, value, kwargs), None

    AttentionInterface.register("sdpa", forward)
