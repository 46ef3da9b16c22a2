"""Run a policy on the weights of older versions for a while, to score the tokens that these sampled.

Invariants: a file is used only when it has its version's hash, so a damaged disk is never a worker's fault. Afterwards the
policy is what it was, bit for bit; meanwhile its weights lie in the CPU's memory, where they take less than a gradient.
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import torch
from torch import Tensor

from p2prl.models.tensors import map_state
from p2prl.records import Version
from p2prl.step_records import DeltaBase
from p2prl.trainer.model.policy import HalfStep, Policy
from p2prl.trainer.parallel.ranks import held, put
from p2prl.versions.weight_files import wrong_state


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
