"""Log-probs of the answers' tokens under the policy in training, under a proximal policy before it, and under version 0.

In: a policy, rows, which of them. Out: log-probs and entropies [N, A], 0 where the mask is off; `prox_logp` [B, A],
without gradient, for objectives that bound their step by it.

Invariant: at ages 0 and 1 the interpolated proximal policy is the sampler.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from p2prl.models.tensors import map_state
from p2prl.objectives.batch import Batch
from p2prl.records import Version
from p2prl.step_records import DeltaBase
from p2prl.trainer.collate import Rows
from p2prl.trainer.model.lm_head import Tokens
from p2prl.trainer.model.policy import HalfStep, Policy
from p2prl.trainer.parallel.ranks import held, put
from p2prl.versions.weight_files import wrong_state

# Run a policy on the weights of older versions for a while, to score the tokens that these drew.
#
# Invariants: a file is used only when it has its version's hash, so a damaged disk is never a maker's fault. Afterwards the
# policy is what it was, bit for bit; meanwhile its weights lie in the CPU's memory, where they take less than a gradient.


@contextmanager
def borrowed(policy: Policy, shelf: torch.device) -> Iterator[Callable[[Mapping[str, Tensor] | None], None]]:
    """Yield a function that gives the policy other weights; None: adapters of 0. Its own wait on `shelf` meanwhile."""

    def give(weights: Mapping[str, Tensor] | None) -> None:
        for name, value in zip(policy.shapes, policy.trained, strict=True):
            put(value, torch.zeros(()) if weights is None else weights[name])
        policy.merge_adapters()

    own = [held(value).to(shelf, copy=True) for value in policy.trained]
    try:
        yield give
    finally:
        try:
            for value, kept in zip(policy.trained, own, strict=True):
                held(value).copy_(kept)
            policy.merge_adapters()
        except (RuntimeError, MemoryError) as error:
            raise HalfStep(f"the learner's own weights could not be put back: {error}") from error


class OldWeights:
    def __init__(self, policy: Policy, states: Sequence[DeltaBase] = ()) -> None:
        self._policy = policy
        self._paths = {state.version: Path(state.path) for state in states}
        self._is_whole = cache(lambda each: each == policy.version or not wrong_state(self._paths[each], each.hash))

    def nearest(self, version: Version) -> Version:
        """Return a version with these weights, or else the nearest one whose weights are here."""
        here = [self._policy.version, *self._paths]
        here.sort(key=lambda each: (each.hash != version.hash, abs(each.step - version.step)))
        return next(filter(self._is_whole, here))

    def visit(self, versions: Iterable[Version]) -> Generator[Version, None, None]:
        """Yield each version while the policy has its weights. The caller must close the generator."""
        policy = self._policy
        wanted = dict.fromkeys(versions)
        if policy.version in wanted:
            yield policy.version
        if not (older := [version for version in wanted if version != policy.version]):
            return
        with borrowed(policy, torch.device("cpu")) as give:
            for version in older:
                is_bare = policy.adapters and version.step == 0  # the file of version 0 has no adapters
                give(None if is_bare else map_state(self._paths[version]))
                yield version


@dataclass(frozen=True)
class TokenLogprobs:
    logp: Tensor  # [N, A]
    entropy: Tensor  # [N, A]


def token_logprobs(policy: Policy, rows: Rows, batch: Batch, picked: Tensor) -> TokenLogprobs:
    """`batch` is the part of `rows.batch` with the rows `picked` (long [N]), on the policy's device."""
    device = policy.device
    ids = rows.ids[picked].to(device)
    row, offset = batch.mask.nonzero(as_tuple=True)
    position = rows.prompt_length[picked].to(device)[row] + offset
    tokens = Tokens(ids[row, position], rows.temperature[picked].to(device)[row], row, len(ids))
    chosen, entropy = policy.head.logprobs(policy.completion_states(ids, row, position), tokens)
    empty = torch.zeros(batch.mask.shape, dtype=torch.float32, device=device)
    return TokenLogprobs(empty.index_put((row, offset), chosen), empty.index_put((row, offset), entropy))


def interpolate_prox(batch: Batch, logp: Tensor) -> Batch:
    """Add the proximal policy that A-3PO interpolates by age (arXiv 2512.06547), from the policy's logp [B, A].

    log prox = q / d + (1 - 1/d) p, d = max(age, 1).
    """
    share = 1 / batch.age.clamp(min=1).to(logp.dtype)
    q = torch.where(batch.mask, batch.behavior_logp, 0.0)
    p = torch.where(batch.mask, logp.detach(), 0.0)
    return replace(batch, prox_logp=share * q + (1 - share) * p)


def recompute_prox(policy: Policy, rows: Rows, budget: int) -> Rows:
    """Add the parent's log-probs as proximal policy, in micro-batches of at most `budget` padded tokens.

    The whole batch gets them before it is split, so that m2po can rank all of its tokens.
    """
    return replace(rows, batch=replace(rows.batch, prox_logp=all_logprobs(policy, rows, budget)).prepare())


def with_base(policy: Policy, rows: Rows, budget: int) -> Rows:
    """Add the log-probs of version 0. Meanwhile the policy's own weights take half of what the gradient takes afterwards."""
    with borrowed(policy, policy.device) as give:
        give(None if policy.adapters else policy.bases)
        return replace(rows, batch=replace(rows.batch, base_logp=all_logprobs(policy, rows, budget)))


@torch.no_grad()
def all_logprobs(policy: Policy, rows: Rows, budget: int) -> Tensor:
    """Return the log-probs [B, A] of all rows, on the CPU."""
    found = torch.zeros(rows.batch.mask.shape)
    for picked, counts in policy.ranks.deal(policy.micro_batches(rows, budget)):
        logp = token_logprobs(policy, rows, rows.batch.split(picked).to(policy.device), picked).logp.cpu()
        found[picked] = logp if counts else 0.0
    return torch.stack(policy.ranks.tell(found)).sum(0)
