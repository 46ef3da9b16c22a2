"""Exact norms of every answer's score, and any weighted sum of scores, from one forward and one backward pass.

In: a module and its head, a function that runs them and returns log-probs [B, T]. Out: a `ScorePass`: norms [B] of s_i =
the gradient of answer i's summed log-prob; then, once the weights of the answers are known, sum_i c_i s_i in `.grad`.

The backward pass stops at the activations. The inputs and output gradients of each layer give the norms
(`score_layers`); the same pairs, weighted, give the gradient in one product a layer, as an ordinary backward pass would.
So an objective that needs norms before it knows its weights (VCPO's baseline) pays for neither a second pass nor one for
each answer.

Invariants: layers are hooked only while the pass runs; an unknown layer, or an unknown use of a parameter, makes the
whole pass fall back to one backward pass for each answer, with a warning, never to an approximation.
"""

import warnings
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge

from p2prl.learner.head import Head, HeadUse
from p2prl.learner.narrow_layers import activations_only
from p2prl.learner.score_layers import Grams, ParameterUse
from p2prl.learner.score_rules import Rule, find_rule, trained
from p2prl.learner.shards import Shards


class ScoreNormWarning(UserWarning):
    """Norms take one backward pass for each answer: right, but slow."""


@dataclass
class ScorePass:
    """`norms` [B] and `logp` [B, T], detached. `fallback`: why a backward pass for each answer was needed, else empty.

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
    version: int
    rows: int
    edge: GradientEdge | None
    num_inputs: int


class ScoreNorms:
    """The rules for a module's layers; make a new one when layers or trained parameters change."""

    def __init__(self, module: torch.nn.Module, head: Head | None = None, shards: Shards | None = None) -> None:
        """`head`: what makes log-probs of the module's result, if it is no part of the module."""
        self._module, self._head, self.shards = module, head, shards or Shards()
        # A tied parameter is listed once, wherever it is used.
        self._trained = list({id(item): item for layer in module.modules() for item in trained(layer)}.values())
        self._rules: dict[torch.nn.Module, Rule] = {}
        self._rows = 1
        self.unknown = ""  # why every pass falls back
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
        calls, heads = list[_Call](), list[HeadUse]()
        with nullcontext() if self.unknown else self._hooked(calls, heads):
            logp = logprobs()
        reason = max(self.shards.ranks.tell(self.unknown or self._obstacle(logp, calls, heads)))
        if reason:
            warnings.warn(f"score norms take one backward pass an answer: {reason}", ScoreNormWarning, stacklevel=2)
            return self._one_by_one(logp, reason)
        return self._batched(logp, calls, heads)

    @contextmanager
    def _hooked(self, calls: list[_Call], heads: list[HeadUse]) -> Iterator[None]:
        running = True

        def note(layer: torch.nn.Module, args: tuple[Any, ...], named: dict[str, Any], result: Tensor) -> Tensor:
            if not running:  # checkpointing runs layers again during the backward pass
                return result
            inputs = [item for item in (*args, *named.values()) if isinstance(item, Tensor)]
            value = inputs[0]
            if (
                isinstance(layer, torch.nn.Embedding) and len(value) == 1 < self._rows
            ):  # positions, the same for all rows
                value, result = value.expand(self._rows, -1), result.expand(self._rows, -1, -1)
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

    def _obstacle(self, logp: Tensor, calls: list[_Call], heads: list[HeadUse]) -> str:
        """Return why the calls don't determine each answer's gradient, else an empty text."""
        uses = Counter(id(head.weight) for head in heads)
        found, nodes = _graph_uses(logp)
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
                return f"a {kind} ran on {len(call.value)} rows for {len(logp)} answers"
            if call.edge.node in nodes:
                uses.update(id(self.shards.in_use(item)) for item in trained(call.layer))
        for parameter, number in found.items():
            if number > uses[parameter] and parameter in names:
                return f"the parameter {names[parameter]} is used outside of a layer that is known"
        return ""

    def _batched(self, logp: Tensor, calls: list[_Call], heads: list[HeadUse]) -> ScorePass:
        edges = [call.edge for call in calls if call.edge is not None]
        with activations_only():
            returned = torch.autograd.grad(logp.sum(), edges, allow_unused=True)
        uses = {id(head.weight): ParameterUse(head.weight, head=head) for head in heads}
        square = _zeros(logp)
        with torch.no_grad():
            for call, back in zip(calls, returned, strict=True):
                if back is not None:
                    self._rules[call.layer](call.layer, uses, call.value, back)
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
        square, wanted = _zeros(logp), [self.shards.in_use(item) for item in self._trained]
        for turn in range(max(self.shards.ranks.tell(len(logp)))):  # all processes run equally many passes
            row = turn % len(logp)
            found = torch.autograd.grad(logp[row].sum(), wanted, retain_graph=True, allow_unused=True)
            square[row] = sum(value.to(square.dtype).square().sum() for value in found if value is not None)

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
