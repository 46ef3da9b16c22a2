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
from p2prl.trainer.model.policy import PartialStepError, Policy
from p2prl.trainer.parallel.ranks import copy_into, local_shard
from p2prl.versions.weight_files import why_state_invalid


@contextmanager
def swapped_weights(
    policy: Policy, backup_device: torch.device
) -> Iterator[Callable[[Mapping[str, Tensor] | None], None]]:
    """Yield a function that loads other weights into the policy (None: zero adapters), and restore its own afterwards."""

    def load_weights(weights: Mapping[str, Tensor] | None) -> None:
        for name, value in zip(policy.shapes, policy.trained, strict=True):
            copy_into(value, torch.zeros(()) if weights is None else weights[name])
        policy.merge_adapters()

    backup = [local_shard(value).to(backup_device, copy=True) for value in policy.trained]
    try:
        yield load_weights
    finally:
        try:
            for value, saved in zip(policy.trained, backup, strict=True):
                local_shard(value).copy_(saved)
            policy.merge_adapters()
        except (RuntimeError, MemoryError) as error:
            raise PartialStepError(f"the trainer's own weights could not be put back: {error}") from error


class OldWeights:
    """Loads older versions into the policy. `states` are the versions on disk, each with the path of its weights."""

    def __init__(self, policy: Policy, states: Sequence[DeltaBase] = ()) -> None:
        self._policy = policy
        self._paths = {state.version: Path(state.path) for state in states}
        self._is_intact = cache(
            lambda candidate: (
                candidate == policy.version or not why_state_invalid(self._paths[candidate], candidate.hash)
            )
        )

    def nearest(self, version: Version) -> Version:
        """Return a version with these weights, or else the nearest one whose weights are here."""
        available = [self._policy.version, *self._paths]
        available.sort(key=lambda candidate: (candidate.hash != version.hash, abs(candidate.step - version.step)))
        return next(filter(self._is_intact, available))

    def visit(self, versions: Iterable[Version]) -> Generator[Version]:
        """Yield each version while the policy has its weights. The caller must close the generator."""
        policy = self._policy
        wanted = dict.fromkeys(versions)
        if policy.version in wanted:
            yield policy.version
        if not (older := [version for version in wanted if version != policy.version]):
            return
        with swapped_weights(policy, torch.device("cpu")) as load_weights:
            for version in older:
                is_base_model = policy.adapters and version.step == 0  # The file of version 0 has no adapters.
                load_weights(None if is_base_model else map_state(self._paths[version]))
                yield version
