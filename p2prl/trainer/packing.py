"""Pack a micro-batch into a prefix tree, so that the model runs each distinct token once and no padding.

Under causal attention a token's state depends only on the tokens before it. Sequences can therefore share a system prompt, a
group's prompt and the equal beginnings of completions, and their gradients add up in the shared tokens. Sorted sequences give
the tree in depth-first order: each adds the tokens in which it differs from the one before.

    sequences   a b c d     packed      a b c d e f g
                a b c e     positions   0 1 2 3 3 1 2
                a f g
"""

from collections.abc import Iterator, Sequence
from itertools import chain
from typing import cast

import torch
from torch import Tensor, nn
from torch.utils.checkpoint import checkpoint

from p2prl.models.images.tower import EncodedImages, forward_with_images
from p2prl.models.packed_attention import (
    AttentionLayer,
    as_bias,
    attend,
    causal_mask,
    common_prefix_length,
    packed_logits,
    recording,
)

BLOCK_TOKENS = 128  # Short branches share one masked attention call up to this size; its cost is quadratic.
CPU_KEY_BLOCK = 512  # The CPU's causal kernel skips nothing within so many keys.
# Beyond this many copies for each node, the backward pass makes them again, since the memory plan has no room for them.
MAX_KEY_COPIES = 1.5


def packed_micro_batches(sequences: Sequence[list[int]], budget: int) -> list[list[int]]:
    """Split sequences, by index, into trees of at most `budget` tokens. A longer sequence is alone in its tree."""
    batches: list[list[int]] = []
    size = 0
    for index, num_shared in _depth_first(sequences):
        size += len(sequences[index]) - num_shared
        if not batches or size > budget:
            batches.append([])
            size = len(sequences[index])
        batches[-1].append(index)
    return batches


class SharedPrefix:
    """Tokens that begin all sequences of several micro-batches. They run once, and keep their keys and values.

    A prompt's `images` always lie in a prefix, and may `shift` the positions after it. Unless the prefix `is_detached`, it
    serves one micro-batch, whose backward pass goes through it.
    """

    def __init__(
        self,
        module: nn.Module,
        ids: list[int],
        device: torch.device,
        images: EncodedImages | None = None,
        *,
        is_detached: bool = True,
    ) -> None:
        self.length = len(ids)
        self.shift = 0
        tree = PrefixTree([ids], device)
        computed: dict[int, Tensor] = {}
        is_recording = True  # This is false when a checkpointed layer runs again.

        def record(layer: AttentionLayer, key: Tensor, value: Tensor) -> None:
            if is_recording:
                computed[2 * layer.number] = key
                computed[2 * layer.number + 1] = value

        def attention(layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
            record(layer, key, value)
            return tree.attend(layer, query, key, value)

        if images is None:
            packed_logits(module, tree.ids, tree.positions, tree.ids[:0], attention)
        else:
            _, self.shift = forward_with_images(module, tree.ids[None], images, **recording(record))
        is_recording = False
        # The micro-batches' backward passes end at detached copies, in which their gradients add up.
        self._pairs = {
            name: (each, each.detach().requires_grad_(each.requires_grad) if is_detached else each)
            for name, each in computed.items()
        }
        computed.clear()  # A checkpoint's graph holds `attention`, and would keep itself alive.

    def before(self, layer: AttentionLayer, key: Tensor, value: Tensor) -> tuple[Tensor, Tensor]:
        """Return a layer's keys and values with those of the prefix in front."""
        own_key, own_value = (self._pairs[2 * layer.number + half][1] for half in range(2))
        return torch.cat([own_key, key]), torch.cat([own_value, value])

    def finish(self) -> None:
        """Run the backward pass of what the micro-batches have sent back, and free everything."""
        gradients = {computed: copy.grad for computed, copy in self._pairs.values() if copy.grad is not None}
        self._pairs = {}
        if gradients:
            torch.autograd.backward(list(gradients), list(gradients.values()))


def packed_states(
    module: nn.Module, ids: Tensor, rows: Tensor, positions: Tensor, prefix: SharedPrefix | None = None
) -> Tensor:
    """Return the model's outputs that predict the tokens at (rows[n], positions[n]) of the padded `ids` [B, T]."""
    targets = list(zip(rows.tolist(), positions.tolist(), strict=True))
    lengths = [0] * len(ids)
    for row, position in targets:
        lengths[row] = max(lengths[row], position)
    tree = PrefixTree([row[:length] for row, length in zip(ids.tolist(), lengths, strict=True)], ids.device, prefix)
    wanted = torch.tensor([tree.paths[row][position - 1] for row, position in targets], device=ids.device)
    first = prefix.length if prefix else 0
    shifted = tree.positions[first:] + (prefix.shift if prefix else 0)
    return packed_logits(module, tree.ids[first:], shifted, wanted - first, tree.attend)


def _depth_first(sequences: Sequence[list[int]]) -> Iterator[tuple[int, int]]:
    """Yield the index of each sequence in sorted order, with the number of tokens that it shares with the one before."""
    previous: list[int] = []
    for index in sorted(range(len(sequences)), key=sequences.__getitem__):
        yield index, common_prefix_length(previous, sequences[index])
        previous = sequences[index]


class PrefixTree:
    """The distinct tokens of some sequences. `paths[s][p]` is the node at position `p` of sequence `s`.

    Attention runs in blocks of consecutive nodes. A block's keys are its own nodes and the ancestors of its first one. The
    nodes of a `prefix` come first, and are in no block.
    """

    def __init__(
        self, sequences: Sequence[list[int]], device: torch.device, prefix: SharedPrefix | None = None
    ) -> None:
        self._prefix = prefix
        first = prefix.length if prefix else 0
        self.paths: list[list[int]] = [[] for _ in sequences]
        self._num_queries: list[int] = []  # Each block has one entry.
        ids = sequences[0][:first]
        positions = list(range(first))
        keys: list[list[int]] = []
        subtree_ends: dict[int, int] = {}  # This maps a node to the first later one that is not its descendant.
        path = list(range(first))
        for index, num_common in _depth_first(sequences):
            num_shared = max(first, num_common)
            sequence = sequences[index]
            branch = range(len(ids), len(ids) + len(sequence) - num_shared)
            subtree_ends.update(dict.fromkeys(path[num_shared:], len(ids)))
            path = self.paths[index] = [*path[:num_shared], *branch]
            if not branch:
                continue
            if not keys or self._num_queries[-1] + len(branch) > BLOCK_TOKENS:
                keys.append(path[:num_shared])
                self._num_queries.append(0)
            keys[-1] += branch
            self._num_queries[-1] += len(branch)
            ids += sequence[num_shared:]
            positions += range(num_shared, len(sequence))
        self.ids = torch.tensor(ids, device=device)
        self.positions = torch.tensor(positions, device=device)
        self._ends = torch.tensor([subtree_ends.get(node, len(ids)) for node in range(len(ids))], device=device)
        self._keys = torch.tensor(list(chain(*keys)), device=device)
        self._num_keys = [len(block) for block in keys]
        self._biases: dict[int | None, list[Tensor | None]] = {}  # The key is the attention window.

    def attend(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        if layer.window not in self._biases:
            self._biases[layer.window] = list(self._block_biases(layer.window, query.dtype))
        needs_gradient = query.requires_grad or key.requires_grad or value.requires_grad
        if needs_gradient and len(self._keys) > MAX_KEY_COPIES * len(self.ids):
            output = checkpoint(
                self._attend_blocks, layer, query, key, value, use_reentrant=False, preserve_rng_state=False
            )
            return cast(Tensor, output)
        return self._attend_blocks(layer, query, key, value)

    def _attend_blocks(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        if self._prefix is not None:
            key, value = self._prefix.before(layer, key, value)
        blocks = zip(
            query.split(self._num_queries),
            key.index_select(0, self._keys).split(self._num_keys),
            value.index_select(0, self._keys).split(self._num_keys),
            self._biases[layer.window],
            strict=True,
        )
        outputs = []
        for queries, keys, values, bias in blocks:
            # The causal kernel wants a query for each key.
            num_unused = len(keys) - len(queries) if bias is None else 0
            padded = nn.functional.pad(queries, (0, 0, 0, 0, num_unused, 0)) if num_unused else queries
            outputs.append(attend(layer, padded, keys, values, bias)[num_unused:])
        return torch.cat(outputs) if len(outputs) > 1 else outputs[0]

    def _block_biases(self, window: int | None, dtype: torch.dtype) -> Iterator[Tensor | None]:
        """Yield each block's mask. One long branch needs none, which keeps its memory linear in its length."""
        for keys, num_queries in zip(self._keys.split(self._num_keys), self._num_queries, strict=True):
            is_long_branch = num_queries > max(BLOCK_TOKENS, len(keys) // 2)
            is_long_branch &= not keys.is_cpu or len(keys) > CPU_KEY_BLOCK
            if is_long_branch and (not window or len(keys) <= window):
                yield None
                continue
            queries = keys[-num_queries:]
            is_ancestor = (keys <= queries[:, None]) & (queries[:, None] < self._ends[keys])
            yield as_bias(is_ancestor & causal_mask(self.positions[queries], self.positions[keys], window), dtype)
