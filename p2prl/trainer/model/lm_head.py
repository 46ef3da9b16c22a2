"""Log-probs from the hidden states before a model's output layer, without the logits of all tokens at once.

Log-probs and entropies are float32 whatever the model computes in, as in the engines. Hidden states in bfloat16 are
multiplied on a GPU's tensor cores. Otherwise the layer's weight is converted to float32, one tile at a time. The logits
of as many tokens as fit are kept for the backward pass, which computes the others again. A frozen layer on tensor cores
needs neither: its forward pass computes each token's gradient too.

Log-probs are of logits / temperature. A soft cap, as Gemma's, is applied to each chunk. A model that scales its logits
scales the hidden states instead. One that changes them in any other way runs in full, with all logits in memory at once.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from p2prl.models.compiling import Fused, can_compile
from p2prl.models.tensor_cores import float32_product, has_tensor_cores
from p2prl.planning.trainer import FUSED_LOGITS, GPU_TILE, MAX_LOGITS
from p2prl.trainer.model.layers import gradient_buffer, needs_weight_grad

CPU_TILE = 2**19  # A tile of this many values stays in the CPU's cache.


@dataclass(frozen=True)
class Tokens:
    """N tokens whose log-probs are wanted, in the order of their completions. `row` is the completion among `num_rows`."""

    ids: Tensor  # long [N]
    temperature: Tensor  # [N]
    row: Tensor  # long [N]
    num_rows: int

    def to(self, device: torch.device) -> Tokens:
        """A copy to a GPU does not wait for its work."""
        ids, temperature, row = (
            column.to(device, non_blocking=device.type == "cuda") for column in (self.ids, self.temperature, self.row)
        )
        return Tokens(ids, temperature, row, self.num_rows)


class LmHead:
    """A model's LM head, which `cut` bypasses so that log-probs can be computed here in chunks."""

    def __init__(self, module: nn.Module) -> None:
        self._output: Any = module.get_output_embeddings()  # pyright: ignore[reportCallIssue]
        model: Any = module
        self._config = model.config.get_text_config()
        self._cap: float | None = getattr(self._config, "final_logit_softcapping", None)
        is_last = type(self._output) is nn.Linear and _is_last(module, self._output, self._cap)
        self.layer: nn.Linear | None = self._output if is_last else None
        self.on_use: Callable[[LmHeadInputs], None] | None = None  # Per-completion gradient norms use this hook.

    @contextmanager
    def cut(self) -> Iterator[None]:
        """Within, the module returns hidden states in place of logits, or float32 logits where it must run to its end."""
        attributes = vars(self._output)
        original_forward = self._output.forward

        def in_float32(hidden: Tensor) -> Tensor:
            with torch.autocast(hidden.device.type, enabled=False):
                return original_forward(hidden.float())

        before = attributes.get("forward")
        attributes["forward"] = in_float32 if self.layer is None else lambda hidden: hidden
        if self._cap and self.layer is not None:
            self._config.final_logit_softcapping = None
        try:
            yield
        finally:
            if self._cap:
                self._config.final_logit_softcapping = self._cap
            del attributes["forward"]
            if before is not None:
                attributes["forward"] = before

    def logprobs(self, hidden: Tensor, tokens: Tokens) -> tuple[Tensor, Tensor]:
        """Return log-probs and entropies [N]; the latter have no gradient."""
        if self.layer is None:
            all_logp = torch.log_softmax(hidden.float() / tokens.temperature[:, None], -1)
            return all_logp.gather(1, tokens.ids[:, None]).squeeze(1), _entropy(all_logp.detach())
        weight = self.layer.weight
        is_on_tensor_cores = hidden.dtype == weight.dtype == torch.bfloat16 and has_tensor_cores(hidden.device.type)
        if is_on_tensor_cores and not weight.requires_grad and can_compile(hidden.device):
            return FrozenLogprobs.apply(hidden, weight, tokens.ids, tokens.temperature, self._cap)
        logp, entropy, logsumexp = _Logprobs.apply(hidden, weight, tokens.ids, tokens.temperature, self._cap)
        if self.on_use is not None and weight.requires_grad:
            self.on_use(LmHeadInputs(weight, hidden.detach().float(), logsumexp, tokens, self._cap))
        return logp, entropy

    @torch.no_grad()
    def distributions(self, hidden: Tensor, tokens: Tokens) -> Iterator[tuple[slice, Tensor]]:
        """Yield slices of the tokens, with the log-probs [n, V] that each was sampled by."""
        for chunk in _slices(len(tokens.ids), hidden.shape[1] if self.layer is None else len(self.layer.weight)):
            temperature = tokens.temperature[chunk]
            if self.layer is None:
                yield chunk, (hidden[chunk].float() / temperature[:, None]).log_softmax(-1)
            else:
                yield chunk, _all_logits(hidden[chunk], self.layer.weight, temperature, self._cap).log_softmax(-1)


@dataclass(frozen=True)
class LmHeadInputs:
    """The inputs of one `LmHead.logprobs` call, for per-completion gradient norms. `logsumexp` [N] is over the logits."""

    weight: Tensor
    hidden: Tensor
    logsumexp: Tensor
    tokens: Tokens
    cap: float | None

    def blocks(self) -> Iterator[tuple[slice, Tensor, Tensor]]:
        """Yield blocks: a slice of completions, their hidden states [B, T, d], and logit gradients [B, T, v].

        The blocks of one slice partition the vocabulary, so squared norms add up over them.
        """
        weight_fp32 = self.weight.float()
        hidden, ids, temperature, logsumexp, scale = self._padded()
        longest = ids.shape[1]
        height = max(1, MAX_LOGITS // (longest * len(weight_fp32)))
        width = max(1, MAX_LOGITS // (longest * height))
        for begin in range(0, len(ids), height):
            rows = slice(begin, begin + height)
            value = hidden[rows]
            flat = [value.flatten(0, 1), *(tensor[rows].flatten() for tensor in (ids, temperature, logsumexp, scale))]
            for first in range(0, len(weight_fp32), width):
                grad_logits = _logit_gradient(weight_fp32[first : first + width], first, self.cap, *flat)
                yield rows, value, grad_logits.view(-1, longest, grad_logits.shape[1])

    def at(self, ids: Tensor) -> tuple[Tensor, Tensor]:
        """Return hidden states [B, T, d], and the gradients [B, T, S] of the log-probs at the logits `ids` [B, S]."""
        hidden, token_ids, temperature, logsumexp, scale = self._padded()
        logits = _cap_in_place(torch.bmm(hidden, self.weight[ids].float().mT), self.cap) / temperature[..., None]
        grad_logits = (token_ids[..., None] == ids[:, None]).float() - (logits - logsumexp[..., None]).exp()
        return hidden, grad_logits * _slope(logits, temperature, self.cap, scale)

    def accumulate(self, weights: Tensor, gradient: Tensor) -> None:
        """Add the sum of the completions' gradients, times weights [B]."""
        tokens = self.tokens
        weight_fp32 = self.weight.float()
        grad_logp = weights.to(gradient.dtype)[tokens.row]
        for chunk in _slices(len(grad_logp), len(weight_fp32)):
            inputs = [
                tensor[chunk] for tensor in (self.hidden, tokens.ids, tokens.temperature, self.logsumexp, grad_logp)
            ]
            gradient.addmm_(_logit_gradient(weight_fp32, 0, self.cap, *inputs).t(), self.hidden[chunk])

    def _padded(self) -> tuple[Tensor, ...]:
        """Return hidden states [B, T, d], then ids, temperatures, logsumexps and a 0/1 token mask, each [B, T]."""
        row = self.tokens.row
        num_rows = self.tokens.num_rows
        lengths = torch.bincount(row, minlength=num_rows)
        offset = torch.arange(len(row), device=row.device) - (lengths.cumsum(0) - lengths)[row]
        longest = max(1, int(lengths.max()))

        def pad(value: Tensor, filling: int) -> Tensor:
            return value.new_full((num_rows, longest, *value.shape[1:]), filling).index_put((row, offset), value)

        padding = (self.hidden, 0), (self.tokens.ids, 0), (self.tokens.temperature, 1), (self.logsumexp, 0)
        return *(pad(*pair) for pair in padding), pad(torch.ones_like(self.logsumexp), 0)


class _Logprobs(torch.autograd.Function):
    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, ids: Tensor, temperature: Tensor, cap: float | None
    ) -> tuple[Tensor, ...]:
        logp, entropy, logsumexp = (torch.empty(len(ids), device=hidden.device) for _ in range(3))
        chunks = _slices(len(ids), len(weight), num_buffers=1)
        saved_logits = None
        for chunk in reversed(chunks):
            logits = _all_logits(hidden[chunk], weight, temperature[chunk], cap)
            for rows in _tiles(logits):
                all_logp = logits[rows].log_softmax(-1)
                # The logsumexp is any token's logit minus its log-prob.
                logsumexp[chunk][rows] = logits[rows].amax(-1) - all_logp.amax(-1)
                logp[chunk][rows] = all_logp.gather(1, ids[chunk][rows, None]).squeeze(1)
                entropy[chunk][rows] = _entropy(all_logp)
            saved_logits = logits if chunk.start == 0 else None
            del logits
        ctx.save_for_backward(hidden, weight, ids, temperature, logsumexp, saved_logits)
        ctx.cap = cap
        ctx.mark_non_differentiable(entropy, logsumexp)
        return logp, entropy, logsumexp

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        hidden, weight, ids, temperature, logsumexp, saved_logits = ctx.saved_tensors
        states = _as_factor(hidden)
        grad_hidden = torch.zeros_like(states, dtype=torch.float32) if ctx.needs_input_grad[0] else None
        grad_weight, returned = gradient_buffer(weight) if needs_weight_grad(ctx, 1) else (None, None)
        for tile in _tiles(weight):
            matrix = weight[tile].to(states.dtype)
            for chunk in _slices(len(ids), len(matrix)):
                unsaved = slice(max(chunk.start, len(saved_logits)), chunk.stop)
                logits = torch.cat(
                    [saved_logits[chunk, tile], _logits(states[unsaved], matrix, temperature[unsaved], ctx.cap)]
                )
                grad_logits = _logit_gradient_in_place(
                    logits,
                    tile.start,
                    ctx.cap,
                    ids[chunk],
                    temperature[chunk],
                    logsumexp[chunk],
                    grad_outputs[0][chunk],
                ).to(states.dtype)
                if grad_hidden is not None:
                    _add_product(grad_hidden[chunk], grad_logits, matrix)
                if grad_weight is not None:
                    _add_product(grad_weight[tile], grad_logits.t(), states[chunk])
        return None if grad_hidden is None else grad_hidden.to(hidden.dtype), returned, None, None, None


class FrozenLogprobs(torch.autograd.Function):
    """A log-prob's gradient by its hidden state is (onehot - probabilities) @ W, so one vector for each token is kept."""

    @staticmethod
    def forward(
        ctx: Any, hidden: Tensor, weight: Tensor, ids: Tensor, temperature: Tensor, cap: float | None
    ) -> tuple[Tensor, Tensor]:
        num_chunks = -(-len(ids) * len(weight) // FUSED_LOGITS)
        logps, entropies, slopes = [], [], []
        for states, *given in zip(*(each.tensor_split(num_chunks) for each in (hidden, ids, temperature)), strict=True):
            logp, entropy, grad_products = _softmax(float32_product(states, weight.t()), *given, cap, weight.dtype)
            logps.append(logp)
            entropies.append(entropy)
            if ctx.needs_input_grad[0]:
                slopes.append(grad_products @ weight)
            del grad_products
        ctx.save_for_backward(torch.cat(slopes) if slopes else None)
        entropy = torch.cat(entropies)
        ctx.mark_non_differentiable(entropy)
        return torch.cat(logps), entropy

    @staticmethod
    def backward(ctx: Any, *grad_outputs: Tensor) -> tuple[Tensor | None, ...]:
        (slopes,) = ctx.saved_tensors
        return (grad_outputs[0][:, None] * slopes).to(slopes.dtype), None, None, None, None


@Fused
def _softmax(
    products: Tensor, ids: Tensor, temperature: Tensor, cap: float | None, dtype: torch.dtype
) -> tuple[Tensor, Tensor, Tensor]:
    """Return the log-probs [n] of `ids`, the entropies [n], and the log-probs' gradients by the layer's products [n, V]."""
    capped = (products / cap).tanh() * cap if cap else products
    logits = capped / temperature[:, None]
    all_logp = logits.log_softmax(-1)
    probabilities = all_logp.exp()
    is_sampled = torch.arange(products.shape[1], device=ids.device) == ids[:, None]
    gradient = (is_sampled.float() - probabilities) / temperature[:, None]
    gradient = gradient * (1 - (capped / cap).square()) if cap else gradient
    return all_logp.gather(1, ids[:, None])[:, 0], -(probabilities * all_logp).sum(-1), gradient.to(dtype)


def _as_factor(hidden: Tensor) -> Tensor:
    """Return hidden states in the dtype in which the layer multiplies."""
    return hidden if has_tensor_cores(hidden.device.type) else hidden.float()


def _add_product(total: Tensor, left: Tensor, right: Tensor) -> None:
    if left.dtype == total.dtype:
        total.addmm_(left, right)
    else:
        total += float32_product(left, right)


def _all_logits(hidden: Tensor, weight: Tensor, temperature: Tensor, cap: float | None) -> Tensor:
    states = _as_factor(hidden)
    logits = states.new_empty(len(states), len(weight), dtype=torch.float32)
    for tile in _tiles(weight):
        logits[:, tile] = _logits(states, weight[tile].to(states.dtype), temperature, cap)
    return logits


def _logits(hidden: Tensor, matrix: Tensor, temperature: Tensor, cap: float | None) -> Tensor:
    return _cap_in_place(float32_product(hidden, matrix.t()), cap).div_(temperature[:, None])


def _cap_in_place(products: Tensor, cap: float | None) -> Tensor:
    return products.div_(cap).tanh_().mul_(cap) if cap else products


def _slope(logits: Tensor, temperature: Tensor, cap: float | None, factor: Tensor) -> Tensor:
    """Return the derivative of `_logits` by the layer's products, times each token's `factor`."""
    slope = (factor / temperature)[..., None]
    return (logits * (temperature / cap)[..., None]).square_().neg_().add_(1).mul_(slope) if cap else slope


def _logit_gradient(
    weight_fp32: Tensor,
    first: int,
    cap: float | None,
    hidden: Tensor,
    ids: Tensor,
    temperature: Tensor,
    logsumexp: Tensor,
    grad_logp: Tensor,
) -> Tensor:
    """Recompute the logits of the weight rows `weight_fp32` [v, d], and return the gradient at them."""
    return _logit_gradient_in_place(
        _logits(hidden, weight_fp32, temperature, cap), first, cap, ids, temperature, logsumexp, grad_logp
    )


def _logit_gradient_in_place(
    logits: Tensor,
    first: int,
    cap: float | None,
    ids: Tensor,
    temperature: Tensor,
    logsumexp: Tensor,
    grad_logp: Tensor,
) -> Tensor:
    """Overwrite logits [n, v], for the token ids from `first` on, with their gradient given `grad_logp` [n]."""
    width = logits.shape[1]
    slope = _slope(logits, temperature, cap, grad_logp)
    grad_logits = logits.sub_(logsumexp[:, None]).exp_().neg_()
    column = ids - first
    is_here = (column >= 0) & (column < width)
    grad_logits.scatter_add_(1, column.clamp(0, width - 1)[:, None], is_here[:, None].to(grad_logits.dtype))
    return grad_logits.mul_(slope)


def _tiles(matrix: Tensor) -> list[slice]:
    height = max(1, (CPU_TILE if matrix.is_cpu else GPU_TILE) // matrix.shape[1])
    return [slice(begin, begin + height) for begin in range(0, len(matrix), height)]


def _slices(num_tokens: int, vocab_size: int, num_buffers: int = 2) -> list[slice]:
    size = max(1, 2 * MAX_LOGITS // (num_buffers * vocab_size))
    return [slice(begin, begin + size) for begin in range(0, num_tokens, size)]


@torch.no_grad()
def _entropy(all_logp: Tensor) -> Tensor:
    """[n, V] log-probs to [n]."""
    return -torch.bmm(all_logp.exp()[:, None], all_logp[..., None]).flatten()


@torch.no_grad()
def _is_last(module: nn.Module, layer: nn.Linear, cap: float | None) -> bool:
    """Return whether the layer's result is the module's but for the cap or a factor, by trying."""
    if layer.bias is not None:
        return False
    results = []
    hook = layer.register_forward_hook(lambda _layer, _given, result: results.append(result.clone()))
    try:
        ids = torch.arange(1, 9, device=layer.weight.device)[None] % len(layer.weight)
        logits = module(input_ids=ids, use_cache=False).logits
    finally:
        hook.remove()
    if len(results) != 1 or results[0].shape != logits.shape:
        return False
    expected = _cap_in_place(results[0], cap).to(logits.dtype)
    factor = 1.0 if cap else (logits.abs().max() / expected.abs().max()).nan_to_num(1.0)
    return torch.allclose(expected * factor, logits, rtol=1e-6, atol=0)
