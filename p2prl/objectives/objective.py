"""Objectives: pure loss functions with named options, which declare what they need from the learner.

A live completion has at least one unmasked token. Its score norm is the norm of the gradient of its log-prob.

An `Objective` wraps a function `(batch, logp, *, option=...)`: it prepares the batch and checks the options.

Invariants: an unknown option is refused with the nearest name; the function never sees padding or a log-prob that is
not finite; its metrics are floats that add up over the micro-batches of a batch: shares of its completions, or of its
tokens where the name begins with `token_`.
"""

import copy
import difflib
import functools
import inspect
import math
from annotationlib import Format
from collections.abc import Callable
from typing import Any, Literal, SupportsFloat

import torch
from torch import Tensor

from p2prl.errors import ConfigError
from p2prl.objectives.batch import Batch, checked_logp, log_ratio

Metrics = dict[str, float]
Loss = tuple[Tensor, Metrics]
Options = dict[str, Any]
Per = Literal["answer", "token"]  # "answer" means a mean over completions
Declared = bool | Callable[[Options], bool]  # a property of an objective, which may depend on its options
LogWeights = Callable[[Batch, Tensor, Options], Tensor]


class Objective:
    """Call it with a batch, log-probs [B, T] of its tokens and options; it returns a scalar loss and metrics."""

    def __init__(
        self,
        function: Callable[..., Loss],
        per: Per = "answer",
        score_norms: Declared = False,
        log_weights: LogWeights = lambda batch, logp, _: log_ratio(batch, logp),
        whole_groups: bool = False,
        ignores_equal_rewards: Declared = False,
        explores: Declared = False,
    ) -> None:
        functools.update_wrapper(self, function)
        self.name = getattr(function, "__name__", type(function).__name__)
        self.per: Per = per
        self.needs_whole_groups = whole_groups
        self._ignores_equal_rewards = ignores_equal_rewards
        self._explores = explores
        self._function = function
        self._score_norms = score_norms
        self._log_weights = log_weights
        parameters = inspect.signature(function, annotation_format=Format.FORWARDREF).parameters.values()
        self.options: Options = {item.name: item.default for item in parameters if item.kind is item.KEYWORD_ONLY}
        self._takes_any = any(item.kind is item.VAR_KEYWORD for item in parameters)

    def __call__(self, batch: Batch, logp: Tensor, **options: Any) -> Loss:
        options = self._complete(options)
        batch = batch.prepare()
        return self._function(batch, checked_logp(batch, logp), **options)

    def check(self, options: Options) -> None:
        """Raise ConfigError for an unknown option, or a missing one."""
        self._complete(options)

    def with_options(self, options: Options) -> Objective:
        """Return the objective with these options as its defaults."""
        changed = copy.copy(self)
        changed.options = self._complete(options)
        return changed

    def with_log_weights(self, log_weights: LogWeights) -> Objective:
        """Return the objective with other weights for the effective sample size."""
        changed = copy.copy(self)
        changed._log_weights = log_weights
        return changed

    @property
    def needs_score_norms(self) -> bool:
        return self._holds(self._score_norms)

    @property
    def ignores_equal_rewards(self) -> bool:
        return self._holds(self._ignores_equal_rewards)

    @property
    def explores(self) -> bool:
        return self._holds(self._explores)

    def log_weights(self, batch: Batch, logp: Tensor) -> Tensor:
        """Log weights [num live completions] as the loss uses them; -inf for a completion that it drops."""
        return self._log_weights(batch, logp, self.options)

    def _holds(self, declared: Declared) -> bool:
        return declared(self.options) if callable(declared) else declared

    def _complete(self, options: Options) -> Options:
        """Add the defaults. Raises ConfigError for an unknown option, or a missing one."""
        for name in options:
            if name not in self.options and not self._takes_any:
                raise ConfigError(
                    f"the objective {self.name} has no option {name!r}; {nearest(name, list(self.options))}"
                )
        options = self.options | options
        missing = [name for name, value in options.items() if value is inspect.Parameter.empty]
        if missing:
            raise ConfigError(f"the objective {self.name} needs the option {missing[0]!r}; give it a value")
        return options


def objective(per: Per, **declared: Any) -> Callable[[Callable[..., Loss]], Objective]:
    """Make an objective of a function.

    `per`: what the loss is a mean over, `num_answers` or `num_tokens` of the batch.
    `score_norms`: whether the loss uses `batch.score_norm`.
    `log_weights(batch, logp, options)`: see `Objective.log_weights`; without it, the importance ratios.
    `whole_groups`: whether the loss must get all completions of a group in one call.
    `ignores_equal_rewards`: whether a group with equal rewards has no gradient, so that screening may replace it and
    its backward pass can be skipped.
    `explores`: whether short groups that have failed are an exception to that; see `learning_signal.py`.

    `score_norms`, `ignores_equal_rewards` and `explores` are each a bool, or a function of the options.
    """
    return lambda function: Objective(function, per, **declared)


def nearest(name: str, names: list[str]) -> str:
    """Return the end of a message about an unknown name."""
    near = difflib.get_close_matches(name, names, 1)
    begin = f"did you mean {near[0]!r}? There are" if near else "there are"
    return f"{begin}: {', '.join(sorted(names)) or 'none'}"


def require_positive(**options: float | None) -> None:
    """Raise ConfigError for an option that is neither None nor a finite number above 0."""
    for name, value in options.items():
        if value is not None and not (math.isfinite(value) and value > 0):
            raise ConfigError(f"{name} is {value}; it must be a number above 0")


def require_weight(name: str, value: object) -> None:
    """Raise ConfigError unless the weight of a term of the loss is a finite number from 0 on."""
    if not (isinstance(value, SupportsFloat) and 0 <= float(value) < math.inf):
        raise ConfigError(f"{name} is {value!r}; it must be a number above 0, or 0 to turn its term off")


def require_one_of(choices: tuple[str, ...], **options: str) -> None:
    for name, value in options.items():
        if value not in choices:
            raise ConfigError(f"{name} is {value!r}; {nearest(str(value), list(choices))}")


def completion_mean(batch: Batch, terms: Tensor) -> Tensor:
    """(1/B) sum over live completions of terms [B]; 0 with gradient 0 where there are none."""
    return torch.where(batch.live, terms, 0.0 * terms).sum() / max(batch.num_answers, 1.0)


def token_mean(batch: Batch, terms: Tensor) -> Tensor:
    """(1/N) sum over sampled tokens of terms [B, T]; 0 with gradient 0 where there are none."""
    return torch.where(batch.mask, terms, 0.0 * terms).sum() / max(batch.num_tokens, 1.0)


def within_completion(batch: Batch, terms: Tensor) -> Tensor:
    """[B], (1/T_i) sum over the completion's sampled tokens of terms [B, T]."""
    return torch.where(batch.mask, terms, 0.0 * terms).sum(1) / batch.length


def completion_share(batch: Batch, chosen: Tensor) -> float:
    """Share of the whole batch's completions that are chosen (bool [B]) and in this micro-batch."""
    return float((chosen & batch.live).sum()) / max(batch.num_answers, 1.0)


def token_share(batch: Batch, chosen: Tensor) -> float:
    return float((chosen & batch.mask).sum()) / max(batch.num_tokens, 1.0)
