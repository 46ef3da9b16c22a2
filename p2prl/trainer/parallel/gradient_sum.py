"""The leader's running sum of one step's partial gradients. A member's is added once it has arrived.

A file that is refused leaves the sum as it was. The tensors lie where the policy rests, so a shared GPU stays free.
"""

import math
from dataclasses import replace
from pathlib import Path
from statistics import fmean

import torch

from p2prl.errors import BadRecord
from p2prl.recipe import Recipe
from p2prl.step_records import StepInput
from p2prl.trainer.bundles import norm_of
from p2prl.trainer.collate import Rows
from p2prl.trainer.metrics import PartialGradient, merge
from p2prl.trainer.model.policy import Policy
from p2prl.trainer.parallel import compression, partials
from p2prl.trainer.server import BadPartials
from p2prl.trainer.step import signal_of


class GradientSum:
    def __init__(self, policy: Policy, recipe: Recipe) -> None:
        self._policy = policy
        self._recipe = recipe
        self._gradient: list[torch.Tensor] = []
        self._metrics = PartialGradient()
        self._num_groups = 0
        # For each own partial gradient, this has its L1 norm before it was sparsified, over its L2 norm afterwards.
        self._l1_per_norm: list[float] = []
        self._last_l1_per_norm = 0.0  # This serves the steps in which the leader computes no group.

    def clear(self) -> None:
        self._gradient = []
        self._metrics = PartialGradient()
        self._num_groups = 0
        self._l1_per_norm = []

    def add_own(self, unit: StepInput, own: PartialGradient) -> float:
        """Add a partial gradient that was computed here, and return its norm.

        If members send sparse gradients, it is sparsified too. Otherwise most weights would get a gradient from the leader's
        few groups alone, whose noise Adam would scale up to a full step.
        """
        learner = self._recipe.learner
        norm = norm_of(own.gradient)
        dense_l1 = self._policy.gradient_l1(own.gradient) if self._estimates_l1 else 0.0
        if learner.part_share < 1 and 0 < norm < math.inf:
            own = replace(own, gradient=[value.contiguous() for value in own.gradient])
            compression.sparsify(own.gradient, learner.part_share, learner.part_bits)
        if 0 < dense_l1 < math.inf and (sparse_norm := self._policy.gradient_norm(own.gradient)):
            self._l1_per_norm.append(dense_l1 / sparse_norm)
        for total, value in zip(self._gradient, own.gradient, strict=False):  # Either gradient may be empty.
            total.add_(value.to(total.device))
        self._gradient = self._gradient or [value.to(self._policy.device).contiguous() for value in own.gradient]
        self._count(unit, own)
        return math.hypot(*self._policy.ranks.all_gather(norm))

    def add_file(self, unit: StepInput, rows: Rows, path: Path, max_norm: float) -> float:
        """Return the norm of a member's partial gradient, and add it unless that exceeds `max_norm`. Raises BadPartials."""
        policy = self._policy
        begins = policy.ranks.begins(policy.trained)
        try:
            theirs, data = partials.read_head(path, unit, rows, partials.weights_sample(policy, unit))
            runs = [*partials.decode(data, begins[-1], self._recipe)] if theirs.num_completions else []
        except BadRecord as error:
            raise BadPartials({0: str(error)}) from None
        norm = norm_of([torch.from_numpy(run.values) for run in runs])
        if norm <= max_norm:
            self._gradient = self._gradient or [policy.shards.zeros(value) for value in policy.trained]
            compression.add_runs(runs, self._gradient, begins)
            self._count(unit, replace(theirs, signal=signal_of(rows.batch, self._recipe)))
        return norm

    def take(self) -> PartialGradient:
        """Return the sum on the policy's device, and keep nothing. Its groups are numbered in the order of addition."""
        whole = replace(self._metrics, gradient=[value.to(self._policy.device) for value in self._gradient])
        if self._estimates_l1:
            l1_per_norm = self._last_l1_per_norm = fmean(self._l1_per_norm or [self._last_l1_per_norm])
            whole = replace(whole, dense_l1=l1_per_norm * self._policy.gradient_norm(whole.gradient))
        self.clear()
        return whole

    @property
    def _estimates_l1(self) -> bool:
        """Sparsifying removes most of a gradient's L1 norm, but not the noise that the automatic rate must allow for."""
        learner = self._recipe.learner
        return learner.has_automatic_rate and learner.part_share < 1

    def _count(self, unit: StepInput, added: PartialGradient) -> None:
        ratios = tuple((self._num_groups + group, value) for group, value in added.log_ratios)
        self._metrics = merge([self._metrics, replace(added, gradient=[], log_ratios=ratios)])
        self._num_groups += len(unit.groups)
