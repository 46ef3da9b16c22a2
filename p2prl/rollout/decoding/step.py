"""One decoding step over the slots' KV cache, run eagerly or compiled.

An eager step of 28 layers dispatches some 1,600 operations, for which a GPU mostly waits. The compiled step is one graph
with dynamic sizes. Its rows and lengths are rounded up to a few buckets, and a CUDA device replays one CUDA graph for each.
"""

from collections.abc import Callable, Sequence
from functools import cached_property
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn.functional import scaled_dot_product_attention

from p2prl.models.packed_attention import AttentionLayer, as_bias, causal_mask, packed_logits
from p2prl.rollout.decoding.decoder import to_device

Layers = dict[int, list[Tensor]]  # keys and values [slots, heads, max_length, head_dim], by layer
MIN_ROWS = 8
MIN_LENGTH = 64  # All lengths are multiples of this, which aligns the mask for CUDA's attention kernel.


def decode_step(module: Any, layers: Layers, inputs: Tensor, key_columns: Tensor, shortest: int = 0) -> Tensor:
    """Add one token to each of the first R slots, and return the next logits [R, V].

    `inputs` [3, R] has the tokens, their columns, and their positions, which images may have shifted. Attention reads
    `key_columns`, which count from 0. No sequence is shorter than `shortest`, so a sliding window can leave out the
    columns that none of them sees.
    """
    tokens, columns, positions = inputs.unbind()
    num_rows = tokens.shape[0]
    length = key_columns.shape[0]
    slots = torch.arange(num_rows, device=tokens.device)
    biases: dict[int | None, Tensor] = {}  # Each attention window has one bias.
    if torch.compiler.is_compiling():  # With the same symbolic sizes, all layers share their kernels.
        first, *others = (stored for layer in layers.values() for stored in layer)
        for stored in others:
            torch._check(stored.shape[0] == first.shape[0])
            torch._check(stored.shape[2] == first.shape[2])

    def attention(layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        keys, values = layers[layer.number]
        keys[slots, :, columns] = key
        values[slots, :, columns] = value
        start = max(0, shortest - layer.window) if layer.window else 0
        if layer.window not in biases:
            mask = causal_mask(columns, key_columns[start:], layer.window)
            biases[layer.window] = as_bias(mask, query.dtype)[:, None, None]
        # The query heads of one key head stand in for a sequence of queries, so that the cache is read once.
        output = scaled_dot_product_attention(
            query.unflatten(1, (key.shape[1], -1)),
            keys[:num_rows, :, start:length],
            values[:num_rows, :, start:length],
            attn_mask=biases[layer.window],
            scale=layer.scale,
        )
        return output.flatten(1, 2)

    return packed_logits(module, tokens, positions, slots, attention)


def can_capture(module: Any, device: torch.device) -> bool:
    """Whether a CUDA graph can record the model.

    A mixture of experts copies its routing to the host, except in bfloat16 on NVIDIA's compute capabilities 9 and 10. AMD's
    GPUs report these numbers too, with another meaning.
    """
    experts = next((layer for name, layer in module.named_modules() if name.endswith(".experts")), None)
    if experts is None or device.type != "cuda":
        return True
    is_bfloat16 = all(weight.dtype == torch.bfloat16 for weight in experts.parameters())
    return is_bfloat16 and not torch.version.hip and torch.cuda.get_device_capability(device)[0] in (9, 10)


def bucket(size: int, unit: int) -> int:
    """Round up to the next of 1, 2, 3, 4, 6, 8, 12, 16, ... units."""
    step = max(unit, 2 ** max(0, (size - 1).bit_length() - 2))
    return -(-size // step) * step


class CompiledStep:
    """`decode_step` of one model, compiled at its first call, which the probe makes.

    Compiling takes minutes, in which nothing is sampled. So a later call that the compiled code does not cover runs eagerly.
    """

    def __init__(self, module: Any, backend: Any = "inductor") -> None:
        self._module = module
        self._backend = backend
        self._stance: Literal["default", "eager_on_recompile"] = "default"

    @cached_property
    def _function(self) -> Callable[..., Tensor]:
        """Made at the first call, so that a compiler that can't even be imported fails the probe and not the start."""
        return torch.compile(decode_step, fullgraph=True, backend=self._backend)

    def __call__(self, layers: Layers, inputs: Tensor, key_columns: Tensor) -> Tensor:
        torch._dynamo.mark_dynamic(inputs, 1)
        torch._dynamo.maybe_mark_dynamic(key_columns, 0)
        for layer in layers.values():
            for stored in layer:
                torch._dynamo.maybe_mark_dynamic(stored, (0, 2))
        with torch.compiler.set_stance(self._stance):
            logits = self._function(self._module, layers, inputs, key_columns)
        self._stance = "eager_on_recompile"
        return logits


class BucketedSteps:
    """Runs a compiled step on one allocation of the cache and the weights, whose addresses its CUDA graphs record."""

    def __init__(self, compiled: CompiledStep, layers: Layers, device: torch.device, num_slots: int) -> None:
        self._compiled = compiled
        self._layers = layers
        self._device = device
        self._num_slots = num_slots
        # The key is the number of rows and the length.
        self._steps: dict[tuple[int, int], tuple[Tensor, Tensor, Callable[[], None]]] = {}
        self._logits: Tensor | None = None  # All buckets write their output here.
        self._pool: Any = None  # All buckets share this memory for activations, since none keeps anything there.

    def __call__(self, tokens: Sequence[int], columns: Sequence[int], positions: Sequence[int], length: int) -> Tensor:
        """Return the logits, which the next call overwrites. Rows that fill up a bucket write to unused slots."""
        num_rows = min(bucket(len(tokens), MIN_ROWS), self._num_slots)
        padding = [0] * (num_rows - len(tokens))
        given = to_device([[*values, *padding] for values in (tokens, columns, positions)], self._device)
        if known := self._steps.get((num_rows, length)):
            inputs, _, replay = known
            inputs.copy_(given)
            replay()
        else:
            key_columns = torch.arange(length, device=self._device)
            self._steps[num_rows, length] = given, key_columns, self._run_and_record(given, key_columns)
        assert self._logits is not None
        return self._logits[: len(tokens)]

    def _run_and_record(self, inputs: Tensor, key_columns: Tensor) -> Callable[[], None]:
        """Make a step, and return a function that repeats it on whatever these tensors hold then."""
        compiled = self._compiled
        layers = self._layers
        logits = compiled(layers, inputs, key_columns)
        if self._logits is None:
            self._logits = logits.new_empty(self._num_slots, logits.shape[1])
        output = self._logits[: len(logits)].copy_(logits)
        del logits

        def run() -> None:
            output.copy_(compiled(layers, inputs, key_columns))

        if self._device.type != "cuda":
            return run
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph, pool=self._pool):
            run()
        self._pool = graph.pool()
        return graph.replay
