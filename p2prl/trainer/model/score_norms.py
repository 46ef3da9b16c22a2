"""Exact per-completion gradient norms, and any weighted sum of those gradients, from one forward and backward pass.

The score s_i is the gradient of completion i's summed log-prob. A `ScorePass` first gives the norms [B], and then, once the
weights c_i are known, sum_i c_i s_i in `.grad`.

The backward pass stops at the activations. The inputs and output gradients of each layer give the norms;
the same pairs, weighted, give the gradient in one product a layer, as an ordinary backward pass would.
So an objective that needs norms before it knows its weights (VCPO's baseline) pays for neither a second pass nor one for
each completion.

Invariants: layers are hooked only while the pass runs; an unknown layer, or an unknown use of a parameter, makes the
whole pass fall back to one backward pass for each completion, with a warning, never to an approximation.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.func import functional_call, vjp, vmap

from p2prl.models.lora import is_conv1d
from p2prl.trainer.model.adapters import AdaptedLayer
from p2prl.trainer.model.layers import no_weight_grads
from p2prl.trainer.model.lm_head import LmHead, LmHeadInputs
from p2prl.trainer.parallel.fsdp import Shards

_BUDGET = 2**24  # A temporary tensor has at most this many elements.


@dataclass
class ParameterUse:
    """All uses of one parameter in one forward pass. The lists have one entry for each use; T differs between them.

    For a matrix used as y = W a the completion's gradient is sum_t g_t a_t^T, whose squared norm is the sum over t, t' of
    <a_t, a_t'> <g_t, g_t'>: two Gram matrices, T^2 (d_in + d_out) operations, against T d_in d_out for the product
    itself; each layer takes the cheaper. A parameter used several times (tied embeddings) needs the cross terms, which
    are exact here too. Known from private training as ghost norms and book-keeping (arXiv 2110.05679, 2210.00038).

    Invariants: exact up to rounding; temporary memory is bounded by `_BUDGET` elements or one completion, whichever is
    more.
    """

    parameter: Tensor
    transposed: bool = False  # If true, the matrix is [d_in, d_out].
    inputs: list[Tensor] = field(default_factory=list)  # [B, T, d_in]
    grad_outputs: list[Tensor] = field(default_factory=list)  # [B, T, d_out]
    ids: list[Tensor] = field(default_factory=list)  # long [B, T], rows of an embedding that were looked up
    row_grad_outputs: list[Tensor] = field(default_factory=list)  # [B, T, d]
    vector: Tensor | None = None  # [B, d], the gradient itself: biases and scales are small
    head: LmHeadInputs | None = None  # The LM head's output gradients are recomputed in chunks.

    def add_vector(self, value: Tensor) -> None:
        self.vector = value if self.vector is None else self.vector + value

    def square(self, grams: Grams) -> Tensor | float:
        """[B], the squared norm of each completion's gradient."""
        if self.vector is not None:
            return _upcast(self.vector).square().sum(1)
        total: Tensor | float = 0.0
        if self.inputs:
            total = grams.square(_join(self.inputs), _join(self.grad_outputs))
        if self.ids:
            ids = _join(self.ids)
            grad_output = _join(self.row_grad_outputs)
            total = total + _rows_square(ids, grad_output)
            if self.inputs:
                total = total + 2 * _cross(_join(self.inputs), _join(self.grad_outputs), ids, grad_output)
            if self.head is not None:
                value, grad_logits = self.head.at(ids)
                total = total + 2 * (grad_logits * torch.bmm(value, _upcast(grad_output).mT)).sum((1, 2))
        return total if self.head is None else total + _head_square(self.head)

    def accumulate(self, weights: Tensor) -> None:
        """Add the sum of the completions' gradients, times weights [B], to `.grad`."""
        before = total = self.parameter.grad
        # Sum separately: the order of many small additions affects rounding.
        if total is None or self.head is not None or self.ids:
            total = torch.zeros_like(self.parameter, dtype=self.parameter.grad_dtype)
        if self.head is not None:
            self.head.accumulate(weights, total)
        for value, grad_output in zip(self.inputs, self.grad_outputs, strict=True):
            total += _weighted_product(value, grad_output, weights, self.transposed)
        if self.vector is not None:
            total += weights.to(self.vector.dtype) @ self.vector
        for ids, grad_output in zip(self.ids, self.row_grad_outputs, strict=True):
            scaled = grad_output * weights[:, None, None].to(grad_output.dtype)
            total.index_add_(0, ids.flatten(), scaled.flatten(0, 1).to(total.dtype))
        self.parameter.grad = total if before is None or total is before else before.add_(total)


class Grams:
    """Squared norms of sum_t g_t a_t^T. Layers with the same input (query, key, value) share its Gram matrix."""

    def __init__(self) -> None:
        self._input: Tensor | None = None
        self._gram: Tensor | None = None

    def square(self, value: Tensor, grad_output: Tensor) -> Tensor:
        """Return [B] from the layer inputs a [B, T, d_in] and the output gradients g [B, T, d_out]."""
        length = value.shape[1]
        d_in = value.shape[2]
        d_out = grad_output.shape[2]
        if length * (d_in + d_out) > d_in * d_out:
            parts = _bounded(value, grad_output, d_in * d_out)
            return torch.cat([torch.bmm(_upcast(g).mT, _upcast(a)).square().sum((1, 2)) for a, g in parts])
        if length * length * len(value) > _BUDGET:
            return torch.cat([(_gram(a) * _gram(g)).sum(1) for a, g in _bounded(value, grad_output, length * length)])
        if self._input is not value or self._gram is None:
            self._input = value
            self._gram = _gram(value)
        return torch.linalg.vecdot(self._gram, _gram(grad_output)).clamp(min=0.0)


def _head_square(head: LmHeadInputs) -> Tensor:
    square = torch.zeros(head.tokens.num_rows, device=head.hidden.device)
    grams = Grams()
    for rows, value, grad_logits in head.blocks():
        square[rows] += grams.square(value, grad_logits)
    return square


def _weighted_product(value: Tensor, grad_output: Tensor, weights: Tensor, transposed: bool) -> Tensor:
    """Sum over completions of weights [B] times sum_t g_t a_t^T: one product, as in an ordinary backward pass."""
    weights = weights[:, None, None].to(grad_output.dtype)
    value = value.to(grad_output.dtype)
    if value.shape[2] > grad_output.shape[2]:
        grad_output = grad_output * weights
    else:
        value = value * weights
    value = value.flatten(0, 1)
    grad_output = grad_output.flatten(0, 1)
    return value.t() @ grad_output if transposed else grad_output.t() @ value


def _bounded(value: Tensor, grad_output: Tensor, elements: int) -> list[tuple[Tensor, Tensor]]:
    """Split the completions so that temporaries of `elements` for each stay within the budget."""
    rows = max(1, _BUDGET // elements)
    return list(zip(value.split(rows), grad_output.split(rows), strict=True))


def _gram(value: Tensor) -> Tensor:
    """[B, T, d] to [B, T * T]."""
    value = _upcast(value)
    return torch.bmm(value, value.mT).flatten(1)


def _rows_square(ids: Tensor, grad_output: Tensor) -> Tensor:
    """[B]: equal ids [B, T] of a completion add up their gradients [B, T, d] before they are squared."""
    number = len(grad_output)
    span = int(ids.max()) + 1 if ids.numel() else 1
    keys = (ids + torch.arange(number, device=ids.device)[:, None] * span).flatten()
    distinct, inverse = torch.unique(keys, return_inverse=True)
    grad_output = _upcast(grad_output).flatten(0, 1)
    sums = grad_output.new_zeros(len(distinct), grad_output.shape[1]).index_add_(0, inverse, grad_output)
    return grad_output.new_zeros(number).index_add_(0, distinct // span, sums.square().sum(1))


def _cross(value: Tensor, grad_output: Tensor, ids: Tensor, row_grad: Tensor) -> Tensor:
    """[B]: inner product of a matrix use's gradient, sum_t g_t a_t^T, with an embedding use's of the same matrix.

    The latter has row_grad_s in row ids_s, so it is sum over t, s of g_t[ids_s] <a_t, row_grad_s>.
    """
    picked = torch.gather(grad_output, 2, ids[:, None, :].expand(-1, grad_output.shape[1], -1))
    return (_upcast(picked) * torch.bmm(_upcast(value), _upcast(row_grad).mT)).sum((1, 2))


def _join(values: list[Tensor]) -> Tensor:
    return values[0] if len(values) == 1 else torch.cat(values, 1)


def _upcast(value: Tensor) -> Tensor:
    """Widen to float32 at least, for sums of many products."""
    return value.float() if value.dtype in (torch.bfloat16, torch.float16) else value


Uses = dict[int, ParameterUse]
Rule = Callable[[nn.Module, Uses, Tensor, Tensor], None]
"""Adds a call to the uses of the layer's parameters: its input and the gradient of its output, both [B, ...]."""


def find_rule(layer: nn.Module) -> Rule | None:
    """Return how the gradients of a layer's parameters follow from a call; None for an unknown layer.

    Layers are recognised by what they compute, in any model: linear layers (torch's, GPT-2's transposed ones, adapted
    ones), embeddings (scaled ones too), and any layer whose parameters are all vectors, such as norms.

    Invariant: a layer is known only if its own forward is the one the rule describes.
    """
    if isinstance(layer, AdaptedLayer):
        return _adapted if len(trained(layer)) == 2 else None
    if type(layer).forward is nn.Linear.forward or is_conv1d(layer):
        return _dense
    if isinstance(layer, nn.Embedding):
        scale = _embedding_scale(layer)
        return None if scale is None else partial(_embedding, scale)
    mixes_rows = isinstance(layer, nn.modules.batchnorm._BatchNorm)
    is_small = all(item.ndim == 1 for item in layer.parameters()) and not list(layer.children())
    return _vectors if is_small and not mixes_rows else None


def trained(layer: nn.Module) -> list[nn.Parameter]:
    """Return the layer's own trained parameters, and those of its adapter, which the module doesn't list."""
    own = [item for item in layer.parameters(recurse=False) if item.requires_grad]
    return [*own, layer.adapter.a, layer.adapter.b] if isinstance(layer, AdaptedLayer) else own


def _dense(layer: nn.Module, uses: Uses, value: Tensor, grad_output: Tensor) -> None:
    """y = a W^T + b, or a W + b in GPT-2."""
    grad_output = _sequence(grad_output)
    own = dict(layer.named_parameters(recurse=False))
    if own["weight"].requires_grad:
        use = _use(uses, own["weight"])
        use.transposed = is_conv1d(layer)
        use.inputs.append(_sequence(value))
        use.grad_outputs.append(grad_output)
    if "bias" in own and own["bias"].requires_grad:
        _use(uses, own["bias"]).add_vector(grad_output.sum(1))


def _adapted(layer: nn.Module, uses: Uses, value: Tensor, grad_output: Tensor) -> None:
    """y = a W^T + b with W frozen; the low-rank A and B of its adapter are trained."""
    assert isinstance(layer, AdaptedLayer)
    value = _sequence(value)
    grad_output = _sequence(grad_output)
    adapter = layer.adapter
    down = _use(uses, adapter.a)
    up = _use(uses, adapter.b)
    down.inputs.append(value)
    down.grad_outputs.append(adapter.lora.scale * (grad_output @ adapter.b.to(grad_output.dtype)))
    up.inputs.append(adapter.lora.scale * (value @ adapter.a.to(value.dtype).t()))
    up.grad_outputs.append(grad_output)


def _embedding(scale: float, layer: nn.Module, uses: Uses, value: Tensor, grad_output: Tensor) -> None:
    """y = scale W[ids]; the row `padding_idx` gets no gradient from here."""
    assert isinstance(layer, nn.Embedding)
    ids = value.flatten(1)
    grad_output = scale * _sequence(grad_output)
    if layer.padding_idx is not None:
        grad_output = grad_output * (ids != layer.padding_idx)[:, :, None]
    use = _use(uses, layer.get_parameter("weight"))
    use.ids.append(ids)
    use.row_grad_outputs.append(grad_output)


def _vectors(layer: nn.Module, uses: Uses, value: Tensor, grad_output: Tensor) -> None:
    """Backpropagate through the layer once more, completion by completion: the gradients of vectors are small."""
    own = {name: item for name, item in layer.named_parameters() if item.requires_grad}
    detached = {name: item.detach() for name, item in own.items()}
    dtype = torch.promote_types(value.dtype, next(iter(detached.values())).dtype)

    def gradient(value: Tensor, grad_output: Tensor) -> dict[str, Tensor]:
        return vjp(lambda vectors: functional_call(layer, vectors, (value,)), detached)[1](grad_output)[0]

    for name, per_row in vmap(gradient)(value.to(dtype), grad_output.to(dtype)).items():
        _use(uses, own[name]).add_vector(per_row)


@torch.no_grad()
def _embedding_scale(layer: nn.Embedding) -> float | None:
    """Return the factor on each looked-up row; None when the layer does something else."""
    if layer.sparse or layer.max_norm is not None or layer.scale_grad_by_freq:
        return None
    if type(layer).forward is nn.Embedding.forward:
        return 1.0
    rows = layer.weight[:4].double()
    output = layer(torch.arange(len(rows), device=rows.device)).double()
    size = rows.square().sum()
    if output.shape != rows.shape or size == 0:
        return None
    scale = (output * rows).sum() / size
    return float(scale) if torch.allclose(output, scale * rows, rtol=1e-4, atol=1e-8) else None


def _sequence(value: Tensor) -> Tensor:
    """[B, ..., d] to [B, T, d]."""
    return value if value.ndim == 3 else value.reshape(len(value), -1, value.shape[-1])


def _use(uses: Uses, parameter: nn.Parameter) -> ParameterUse:
    return uses.setdefault(id(parameter), ParameterUse(parameter))


class ScoreNormWarning(UserWarning):
    """Norms take one backward pass for each completion: right, but slow."""


@dataclass
class ScorePass:
    """`norms` [B] and `logp` [B, T], detached. `fallback`: why a backward pass for each completion was needed, else empty.

    `gradient(weights)` adds sum_i weights_i s_i, weights [B], to the `.grad` of every trainable parameter.
    """

    norms: Tensor
    logp: Tensor
    fallback: str
    gradient: Callable[[Tensor], None]


@dataclass
class _Call:
    """One run of a layer. `edge` stands for its output in the graph, so that the output itself need not be held."""

    layer: torch.nn.Module
    value: Tensor
    version: int  # This is autograd's count of in-place changes to `value`.
    rows: int
    edge: GradientEdge | None
    num_inputs: int


class ScoreNorms:
    """The rules for a module's layers; make a new one when layers or trained parameters change."""

    def __init__(self, module: torch.nn.Module, head: LmHead | None = None, shards: Shards | None = None) -> None:
        """`head`: what makes log-probs of the module's result, if it is no part of the module."""
        self._module = module
        self._head = head
        self.shards = shards or Shards()
        # A tied parameter is listed once, wherever it is used.
        self._trained = list({id(item): item for layer in module.modules() for item in trained(layer)}.values())
        self._rules: dict[torch.nn.Module, Rule] = {}
        self._rows = 1
        self.unknown = ""  # This names a layer without a rule, which makes every pass fall back.
        for name, layer in module.named_modules():
            if not trained(layer) or (head is not None and layer is head.layer):
                continue
            rule = find_rule(layer)
            if rule is None:
                self.unknown = self.unknown or f"the layer {name} ({type(layer).__name__}) is not known"
            else:
                self._rules[layer] = rule

    def run(self, logprobs: Callable[[], Tensor]) -> ScorePass:
        """`logprobs` runs the module: log-probs [B, T], 0 where they don't count. Rows must be independent."""
        calls = list[_Call]()
        heads = list[LmHeadInputs]()
        with nullcontext() if self.unknown else self._hooked(calls, heads):
            logp = logprobs()
        # If any rank falls back, all do.
        reason = max(self.shards.ranks.all_gather(self.unknown or self._fallback_reason(logp, calls, heads)))
        if reason:
            warnings.warn(
                f"score norms take one backward pass per completion: {reason}", ScoreNormWarning, stacklevel=2
            )
            return self._one_by_one(logp, reason)
        return self._batched(logp, calls, heads)

    @contextmanager
    def _hooked(self, calls: list[_Call], heads: list[LmHeadInputs]) -> Iterator[None]:
        running = True

        def note(layer: torch.nn.Module, args: tuple[Any, ...], named: dict[str, Any], result: Tensor) -> Tensor:
            if not running:  # Checkpointing runs layers again during the backward pass.
                return result
            inputs = [item for item in (*args, *named.values()) if isinstance(item, Tensor)]
            value = inputs[0]
            # Position embeddings are computed once for all rows.
            if isinstance(layer, torch.nn.Embedding) and len(value) == 1 < self._rows:
                value = value.expand(self._rows, -1)
                result = result.expand(self._rows, -1, -1)
            edge = get_gradient_edge(result) if result.requires_grad else None
            calls.append(_Call(layer, value, value._version, len(result), edge, len(inputs)))
            return result

        def count_rows(_: torch.nn.Module, args: tuple[Any, ...], named: dict[str, Any]) -> None:
            inputs = (*args, *named.values())
            self._rows = next((len(item) for item in inputs if isinstance(item, Tensor) and item.ndim > 1), 1)

        first = self._module.register_forward_pre_hook(count_rows, with_kwargs=True)
        handles = [layer.register_forward_hook(note, with_kwargs=True) for layer in self._rules]
        if self._head is not None:
            self._head.on_use = heads.append
        try:
            yield
        finally:
            running = False
            if self._head is not None:
                self._head.on_use = None
            for handle in (first, *handles):
                handle.remove()

    def _fallback_reason(self, logp: Tensor, calls: list[_Call], heads: list[LmHeadInputs]) -> str:
        """Return why the calls don't determine each completion's gradient, else an empty text."""
        uses = Counter(id(head.weight) for head in heads)
        graph_uses, nodes = _graph_uses(logp)
        names = {id(self.shards.in_use(item)): name for name, item in self._module.named_parameters()}
        if len(heads) > 1:
            return "the output layer ran more than once"
        of_head = [head.weight for head in heads]
        if any(
            item is weight
            for call in calls
            if type(call.layer) is torch.nn.Linear
            for item in trained(call.layer)
            for weight in of_head
        ):
            return "another layer uses the output layer's weight"
        for call in calls:
            kind = type(call.layer).__name__
            if call.num_inputs > 1:
                return f"a {kind} has {call.num_inputs} inputs"
            if call.edge is None:
                return f"a {kind} ran without a graph"
            if call.value._version != call.version:
                return f"the input of a {kind} was changed in place"
            if not len(call.value) == call.rows == len(logp):
                return f"a {kind} ran on {len(call.value)} rows for {len(logp)} completions"
            if call.edge.node in nodes:
                uses.update(id(self.shards.in_use(item)) for item in trained(call.layer))
        for parameter, number in graph_uses.items():
            if number > uses[parameter] and parameter in names:
                return f"the parameter {names[parameter]} is used outside of a layer that is known"
        return ""

    def _batched(self, logp: Tensor, calls: list[_Call], heads: list[LmHeadInputs]) -> ScorePass:
        edges = [call.edge for call in calls if call.edge is not None]
        with no_weight_grads():
            grad_outputs = torch.autograd.grad(logp.sum(), edges, allow_unused=True)
        uses = {id(head.weight): ParameterUse(head.weight, head=head) for head in heads}
        square = _zeros(logp)
        with torch.no_grad():
            for call, grad_output in zip(calls, grad_outputs, strict=True):
                if grad_output is not None:
                    self._rules[call.layer](call.layer, uses, call.value, grad_output)
            grams = Grams()
            for use in uses.values():
                square = square + use.square(grams)

        @torch.no_grad()
        def gradient(weights: Tensor) -> None:
            for use in uses.values():
                use.parameter = self.shards.in_use(use.parameter)
                use.accumulate(weights)
                self.shards.collect(use.parameter)

        return ScorePass(square.clamp(min=0.0).sqrt(), logp.detach(), "", gradient)

    def _one_by_one(self, logp: Tensor, reason: str) -> ScorePass:
        square = _zeros(logp)
        wanted = [self.shards.in_use(item) for item in self._trained]
        for turn in range(max(self.shards.ranks.all_gather(len(logp)))):  # All processes run equally many passes.
            row = turn % len(logp)
            grads = torch.autograd.grad(logp[row].sum(), wanted, retain_graph=True, allow_unused=True)
            square[row] = sum(value.to(square.dtype).square().sum() for value in grads if value is not None)

        def gradient(weights: Tensor) -> None:
            (logp.sum(1) * weights.to(logp.dtype)).sum().backward(retain_graph=True)

        return ScorePass(square.sqrt(), logp.detach(), reason, gradient)


def _zeros(logp: Tensor) -> Tensor:
    """[B], in float32 at least."""
    return torch.zeros(len(logp), dtype=torch.promote_types(logp.dtype, torch.float32), device=logp.device)


def _graph_uses(logp: Tensor) -> tuple[Counter[int], set[Any]]:
    """Return how often the graph behind logp uses each leaf, by the leaf's id, and the graph's nodes."""
    uses: Counter[int] = Counter()
    waiting: list[Any] = [logp.grad_fn] if logp.grad_fn is not None else []
    seen: set[Any] = set(waiting)
    while waiting:
        for following, _ in waiting.pop().next_functions:
            if following is None:
                continue
            if (leaf := getattr(following, "variable", None)) is not None:
                uses[id(leaf)] += 1
            elif following not in seen:
                seen.add(following)
                waiting.append(following)
    return uses, seen
