"""Pack a micro-batch into a prefix tree, so that the model runs each distinct token once and no padding.

Under causal attention a token's state depends only on the tokens before it. Sequences can therefore share a system prompt, a
group's prompt and the equal beginnings of completions, and their gradients add up in the shared tokens. Sorted sequences give
the tree in depth-first order: each adds the tokens in which it differs from the one before.

    sequences   a b c d     packed      a b c d e f g
                a b c e     positions   0 1 2 3 3 1 2
                a f g
"""

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import accumulate, chain
from typing import NamedTuple, cast

import numpy
import torch
from torch import Tensor, nn
from torch.nn.attention.varlen import varlen_attn
from torch.utils.checkpoint import checkpoint

from p2prl.models.attention import has_varlen_kernel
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
# One call for all branches copies each branch's ancestors. Beyond this many copies for each node, short ones share a block.
MAX_COPIES_IN_ONE_CALL = 10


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

    @property
    def leaves(self) -> list[Tensor]:
        """The keys and values in whose `grad` the micro-batches' gradients add up."""
        return [copy for _, copy in self._pairs.values() if copy.requires_grad]

    def finish(self) -> None:
        """Run the backward pass of what the micro-batches have sent back, and free everything."""
        gradients = {computed: copy.grad for computed, copy in self._pairs.values() if copy.grad is not None}
        self._pairs = {}
        if gradients:
            torch.autograd.backward(list(gradients), list(gradients.values()))


def packed_states(
    module: nn.Module, ids: Tensor, rows: Tensor, positions: Tensor, prefix: SharedPrefix | None = None
) -> Tensor:
    """Return the model's outputs that predict the tokens at (rows[n], positions[n]) of the padded `ids` [B, T].

    The tree is built on the host, so the arguments are best left there.
    """
    embeddings: nn.Embedding = module.get_input_embeddings()  # pyright: ignore[reportCallIssue]
    device = embeddings.weight.device
    rows, positions = rows.cpu(), positions.cpu()
    lengths = rows.new_zeros(len(ids)).scatter_reduce_(0, rows, positions, "amax").tolist()
    sequences = [row[:length].tolist() for row, length in zip(ids.cpu().numpy(), lengths, strict=True)]
    tree = PrefixTree(sequences, device, prefix)
    starts = torch.tensor([0, *accumulate(lengths)])
    wanted = _joined(tree.paths)[starts[rows] + positions - 1]
    first = prefix.length if prefix else 0
    shifted = tree.positions[first:] + (prefix.shift if prefix else 0)
    return packed_logits(module, tree.ids[first:], shifted, (wanted - first).to(device), tree.attend)


def _joined(lists: Sequence[list[int]]) -> Tensor:
    return torch.from_numpy(numpy.fromiter(chain(*lists), numpy.int64))


def _depth_first(sequences: Sequence[list[int]]) -> Iterator[tuple[int, int]]:
    """Yield the index of each sequence in sorted order, with the number of tokens that it shares with the one before."""
    previous: list[int] = []
    for index in sorted(range(len(sequences)), key=sequences.__getitem__):
        yield index, common_prefix_length(previous, sequences[index])
        previous = sequences[index]


class _Blocks(NamedTuple):
    """Runs of consecutive nodes. A block's keys are the ancestors of its first node, and then its own nodes."""

    keys: Tensor  # long; the nodes of all blocks' keys
    num_keys: list[int]
    num_queries: list[int]


class PrefixTree:
    """The distinct tokens of some sequences. `paths[s][p]` is the node at position `p` of sequence `s`.

    Each sequence adds one branch, whose attention is causal over its path. A GPU attends within all branches in one call.
    Other devices take one call for each block of branches. The nodes of a `prefix` come first, and are in no branch.
    """

    def __init__(
        self, sequences: Sequence[list[int]], device: torch.device, prefix: SharedPrefix | None = None
    ) -> None:
        self._prefix = prefix
        first = prefix.length if prefix else 0
        self.paths: list[list[int]] = [[] for _ in sequences]
        self._branches: list[tuple[list[int], int]] = []  # Each has its path, and the number of its own nodes.
        self._subtree_ends: dict[int, int] = {}  # This maps a node to the first later one that is not its descendant.
        ids = sequences[0][:first]
        positions = list(range(first))
        path = list(range(first))
        for index, num_common in _depth_first(sequences):
            num_shared = max(first, num_common)
            sequence = sequences[index]
            branch = range(len(ids), len(ids) + len(sequence) - num_shared)
            self._subtree_ends.update(dict.fromkeys(path[num_shared:], len(ids)))
            path = self.paths[index] = [*path[:num_shared], *branch]
            if branch:
                self._branches.append((path, len(branch)))
                ids += sequence[num_shared:]
                positions += range(num_shared, len(sequence))
        self.ids, self.positions = _joined([ids, positions]).to(device).view(2, -1)
        self._may_take_one_call = sum(len(path) for path, _ in self._branches) <= MAX_COPIES_IN_ONE_CALL * len(ids)
        self._biases: dict[int | None, list[Tensor | None]] = {}  # The key is the attention window.

    def _blocks_of(self, max_nodes: int) -> _Blocks:
        """Join branches up to `max_nodes`. A longer one is a block by itself."""
        keys: list[list[int]] = []
        num_queries: list[int] = []
        for path, num_own in self._branches:
            if not keys or num_queries[-1] + num_own > max_nodes:
                keys.append(path[:-num_own])
                num_queries.append(0)
            keys[-1] += path[-num_own:]
            num_queries[-1] += num_own
        return _Blocks(_joined(keys).to(self.ids.device), [len(block) for block in keys], num_queries)

    @cached_property
    def _blocks(self) -> _Blocks:
        return self._blocks_of(BLOCK_TOKENS)

    @cached_property
    def _single_branches(self) -> tuple[_Blocks, Tensor]:
        """A block for each branch, and where the queries and the keys of each begin: int32 [2, branches + 1]."""
        blocks = self._blocks_of(0)
        starts = [[0, *accumulate(sizes)] for sizes in (blocks.num_queries, blocks.num_keys)]
        return blocks, torch.tensor(starts, dtype=torch.int32, device=self.ids.device)

    def attend(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        if self._may_take_one_call and has_varlen_kernel(query, value):
            run, blocks = self._attend_branches, self._single_branches[0]
        else:
            run, blocks = self._attend_blocks, self._blocks
            if layer.window not in self._biases:
                self._biases[layer.window] = list(self._block_biases(layer.window, query.dtype))
        needs_gradient = query.requires_grad or key.requires_grad or value.requires_grad
        if needs_gradient and len(blocks.keys) > MAX_KEY_COPIES * len(self.ids):
            return cast(
                Tensor, checkpoint(run, layer, query, key, value, use_reentrant=False, preserve_rng_state=False)
            )
        return run(layer, query, key, value)

    def _gathered(self, layer: AttentionLayer, key: Tensor, value: Tensor, blocks: _Blocks) -> tuple[Tensor, Tensor]:
        if self._prefix is not None:
            key, value = self._prefix.before(layer, key, value)
        return key.index_select(0, blocks.keys), value.index_select(0, blocks.keys)

    def _attend_branches(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        """The kernel aligns a branch's last query with its last key."""
        blocks, (query_starts, key_starts) = self._single_branches
        output = varlen_attn(
            query.contiguous(),
            *self._gathered(layer, key, value, blocks),
            cu_seq_q=query_starts,
            cu_seq_k=key_starts,
            max_q=max(blocks.num_queries),
            max_k=max(blocks.num_keys),
            scale=layer.scale,
            window_size=(layer.window - 1 if layer.window else -1, 0),
            enable_gqa=True,
        )
        return cast(Tensor, output)

    def _attend_blocks(self, layer: AttentionLayer, query: Tensor, key: Tensor, value: Tensor) -> Tensor:
        blocks = self._blocks
        key, value = self._gathered(layer, key, value, blocks)
        parts = zip(
            query.split(blocks.num_queries),
            key.split(blocks.num_keys),
            value.split(blocks.num_keys),
            self._biases[layer.window],
            strict=True,
        )
        outputs = []
        for queries, keys, values, bias in parts:
            # The causal kernel wants a query for each key.
            num_unused = len(keys) - len(queries) if bias is None else 0
            padded = nn.functional.pad(queries, (0, 0, 0, 0, num_unused, 0)) if num_unused else queries
            outputs.append(attend(layer, padded, keys, values, bias)[num_unused:])
        return torch.cat(outputs)  # Even one block is copied, so that compiled layers always get the same layout.

    def _block_biases(self, window: int | None, dtype: torch.dtype) -> Iterator[Tensor | None]:
        """Yield each block's mask. One long branch needs none, which keeps its memory linear in its length."""
        blocks = self._blocks
        size = len(self.ids)
        ends = torch.tensor([self._subtree_ends.get(node, size) for node in range(size)], device=self.ids.device)
        for keys, num_queries in zip(blocks.keys.split(blocks.num_keys), blocks.num_queries, strict=True):
            is_long_branch = num_queries > max(BLOCK_TOKENS, len(keys) // 2)
            is_long_branch &= not keys.is_cpu or len(keys) > CPU_KEY_BLOCK
            if is_long_branch and (not window or len(keys) <= window):
                yield None
                continue
            queries = keys[-num_queries:]
            is_ancestor = (keys <= queries[:, None]) & (queries[:, None] < ends[keys])
            yield as_bias(is_ancestor & causal_mask(self.positions[queries], self.positions[keys], window), dtype)
