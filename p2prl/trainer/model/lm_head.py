"""Log-probs from the hidden states before a model's output layer, without the logits of all tokens at once.

Log-probs and entropies are float32 whatever the model computes in, as in the engines. The layer's weight is converted one
tile at a time. A micro-batch whose logits fit keeps them for the backward pass; a larger one computes them again.

Invariants: log-probs are of logits / temperature. A model that changes its output layer's result, as by a soft cap, is run
to its end, and then all logits are there at once.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.planning.trainer import GPU_TILE, MAX_LOGITS
from p2prl.trainer.model.layers import needs_weight

CPU_TILE = 2**19  # values that are worked on together, so that they stay in the cache


@dataclass(frozen=True)
class Tokens:
    """N tokens whose log-probs are wanted, in the order of their completions. `row` is the completion among `num_rows`."""

    ids: Tensor  # long [N]
    temperature: Tensor  # [N]
    row: Tensor  # long [N]
    num_rows: int


class Head:
    """The output layer of a module, which `cut` takes out of it."""

    def __init__(self, module: nn.Module) -> None:
        self._output: Any = module.get_output_embeddings()  # pyright: ignore[reportCallIssue]
        is_last = type(self._output) is nn.Linear and _is_last(module, self._output)
        self.layer: nn.Linear | None = self._output if is_last else None
        self.on_use: Callable[[HeadUse], None] | None = None  # for score norms

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Within, the module returns hidden states in place of logits, or float32 logits where it must run to its end."""
        held = vars(self._output)
        usual = self._output.forward

        def in_float32(hidden: Tensor) -> Tensor:
            with torch.autocast(hidden.device.type, enabled=False):
                return usual(hidden.float())

        before = held.get("forward")
        held["forward"] = in_float32 if self.layer is None else lambda hidden: hidden
        try:
            yield
        finally:
            del held["forward"]
            if before is not None:
                held["forward"] = before

    def logprobs(self, hidden: Tensor, tokens: Tokens) -> tuple[Tensor, Tensor]:
        """Return log-probs and entropies [N]; the latter have no gradient."""
        if self.layer is None:
            every = torch.log_softmax(hidden.float() / tokens.temperature[:, None], -1)
            return every.gather(1, tokens.ids[:, None]).squeeze(1), _entropy(every.detach())
        weight = self.layer.weight
        logp, entropy, total = _Logprobs.apply(hidden, weight, tokens.ids, tokens.temperature)
        if self.on_use is not None and weight.requires_grad:
            self.on_use(HeadUse(weight, hidden.detach().float(), total, tokens))
        return logp, entropy

    @torch.no_grad()
    def distributions(self, hidden: Tensor, tokens: Tokens) -> Iterator[tuple[slice, Tensor]]:
        """Yield slices of the tokens, with the log-probs [n, V] that each was sampled by."""
        for chunk in _slices(len(tokens.ids), hidden.shape[1] if self.layer is None else len(self.layer.weight)):
            states = hidden[chunk].float()
            temperature = tokens.temperature[chunk]
            if self.layer is None:
                yield chunk, (states / temperature[:, None]).log_softmax(-1)
            else:
                yield chunk, _all_logits(states, self.layer.weight, temperature).log_softmax(-1)


@dataclass(frozen=True)
class HeadUse:
    """A call of `Head.logprobs`, for the norms of each completion's gradient. `total` [N]: the log of the softmax's sum."""

    weight: Tensor
    hidden: Tensor
    total: Tensor
    tokens: Tokens

    def blocks(self) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Yield completions, their hidden states [B, T, d], and the gradients [B, T, v] of their log-probs at some logits.

        The blocks of some completions together are all logits, so squares of products add up over them.
        """
        wide = self.weight.float()
        hidden, ids, temperature, total, scale = self._padded()
        longest = ids.shape[1]
        height = max(1, MAX_LOGITS // (longest * len(wide)))
        width = max(1, MAX_LOGITS // (longest * height))
        for begin in range(0, len(ids), height):
            rows = slice(begin, begin + height)
            value = hidden[rows]
            flat = [value.flatten(0, 1), *(each[rows].flatten() for each in (ids, temperature, total, scale))]
            for first in range(0, len(wide), width):
                change = _change(wide[first : first + width], first, *flat)
                yield rows, value, change.view(-1, longest, change.shape[1])

    def at(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return hidden states [B, T, d], and the gradients [B, T, S] of the log-probs at the logits `ids` [B, S]."""
        hidden, own, temperature, total, scale = self._padded()
        logits = torch.bmm(hidden, self.weight[ids].float().mT) / temperature[..., None]
        change = (own[..., None] == ids[:, None]).float() - (logits - total[..., None]).exp()
        return hidden, change * (scale / temperature)[..., None]

    def accumulate(self, weights: Tensor, gradient: Tensor) -> None:
        """Add the sum of the completions' gradients, times weights [B]."""
        tokens = self.tokens
        wide = self.weight.float()
        back = weights.to(gradient.dtype)[tokens.row]
        for chunk in _slices(len(back), len(wide)):
            given = [each[chunk] for each in (self.hidden, tokens.ids, tokens.temperature, self.total, back)]
            gradient.addmm_(_change(wide, 0, *given).t(), self.hidden[chunk])

    def _padded(self) -> tuple[Tensor, ...]:
        """Return hidden states [B, T, d], ids, temperatures, totals [B, T], and 1 where there is a token, else 0."""
        row = self.tokens.row
        num_rows = self.tokens.num_rows
        lengths = torch.bincount(row, minlength=num_rows)
        offset = torch.arange(len(row), device=row.device) - (lengths.cumsum(0) - lengths)[row]
        longest = max(1, int(lengths.max()))

        def pad(value: Tensor, filling: int) -> Tensor:
            return value.new_full((num_rows, longest, *value.shape[1:]), filling).index_put((row, offset), value)

        each = (self.hidden, 0), (self.tokens.ids, 0), (self.tokens.temperature, 1), (self.total, 0)
        return *(pad(*one) for one in each), pad(torch.ones_like(self.total), 0)


class _Logprobs(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, hidden: Tensor, weight: Tensor, ids: Tensor, temperature: Tensor) -> tuple[Tensor, ...]:
        logp, entropy, total = (torch.empty(len(ids), device=hidden.device) for _ in range(3))
        chunks = _slices(len(ids), len(weight), num_buffers=1)
        kept = None
        for chunk in chunks:
            logits = _all_logits(hidden[chunk].float(), weight, temperature[chunk])
            for rows in _tiles(logits):
                every = logits[rows].log_softmax(-1)
                total[chunk][rows] = logits[rows].amax(-1) - every.amax(-1)
                logp[chunk][rows] = every.gather(1, ids[chunk][rows, None]).squeeze(1)
                entropy[chunk][rows] = _entropy(every)
            kept = logits if len(chunks) == 1 else None
            del logits
        ctx.save_for_backward(hidden, weight, ids, temperature, total, kept)
        ctx.mark_non_differentiable(entropy, total)
        return logp, entropy, total

    @staticmethod
    def backward(ctx: Any, *returned: Tensor) -> tuple[Tensor | None, ...]:
        hidden, weight, ids, temperature, total, kept = ctx.saved_tensors
        states = hidden.float()
        for_hidden = torch.zeros_like(states) if ctx.needs_input_grad[0] else None
        for_weight = torch.zeros_like(weight, dtype=torch.float32) if needs_weight(ctx, 1) else None
        for tile in _tiles(weight):
            wide = weight[tile].float()
            for chunk in _slices(len(ids), len(wide)):
                logits = _logits(states[chunk], wide, temperature[chunk]) if kept is None else kept[chunk, tile].clone()
                change = _at_logits(
                    logits, tile.start, ids[chunk], temperature[chunk], total[chunk], returned[0][chunk]
                )
                if for_hidden is not None:
                    for_hidden[chunk].addmm_(change, wide)
                if for_weight is not None:
                    for_weight[tile].addmm_(change.t(), states[chunk])
        return None if for_hidden is None else for_hidden.to(hidden.dtype), for_weight, None, None


def _all_logits(hidden: Tensor, weight: Tensor, temperature: Tensor) -> Tensor:
    logits = hidden.new_empty(len(hidden), len(weight))
    for tile in _tiles(weight):
        logits[:, tile] = _logits(hidden, weight[tile].float(), temperature)
    return logits


def _logits(hidden: Tensor, wide: Tensor, temperature: Tensor) -> Tensor:
    return nn.functional.linear(hidden, wide).div_(temperature[:, None])


def _change(
    wide: Tensor, first: int, hidden: Tensor, ids: Tensor, temperature: Tensor, total: Tensor, back: Tensor
) -> Tensor:
    """Return `_at_logits` for the logits that the rows `wide` [v, d] of the weight make."""
    return _at_logits(_logits(hidden, wide, temperature), first, ids, temperature, total, back)


def _at_logits(logits: Tensor, first: int, ids: Tensor, temperature: Tensor, total: Tensor, back: Tensor) -> Tensor:
    """Overwrite the logits [n, v] of the ids from `first` on with `back` [n] times the log-probs' gradient there."""
    width = logits.shape[1]
    change = logits.sub_(total[:, None]).exp_().neg_()
    place = ids - first
    is_here = (place >= 0) & (place < width)
    change.scatter_add_(1, place.clamp(0, width - 1)[:, None], is_here[:, None].to(change.dtype))
    return change.mul_((back / temperature)[:, None])


def _tiles(matrix: Tensor) -> list[slice]:
    height = max(1, (CPU_TILE if matrix.is_cpu else GPU_TILE) // matrix.shape[1])
    return [slice(begin, begin + height) for begin in range(0, len(matrix), height)]


def _slices(num_tokens: int, vocab_size: int, num_buffers: int = 2) -> list[slice]:
    size = max(1, 2 * MAX_LOGITS // (num_buffers * vocab_size))
    return [slice(begin, begin + size) for begin in range(0, num_tokens, size)]


@torch.no_grad()
def _entropy(every: Tensor) -> Tensor:
    """[n, V] log-probs to [n]."""
    return -torch.bmm(every.exp()[:, None], every[..., None]).flatten()


@torch.no_grad()
def _is_last(module: nn.Module, layer: nn.Linear) -> bool:
    """Return whether the layer's result is the module's, by trying."""
    if layer.bias is not None:
        return False
    results = []
    hook = layer.register_forward_hook(lambda _layer, _given, result: results.append(result))
    try:
        ids = torch.arange(1, 9, device=layer.weight.device)[None] % len(layer.weight)
        logits = module(input_ids=ids, use_cache=False).logits
    finally:
        hook.remove()
    return len(results) == 1 and torch.equal(results[0], logits)
