"""Objectives: pure functions `(batch, logp, **options) -> (loss, metrics)`, and the effective sample size.

    from p2prl.objectives import OBJECTIVES, Batch

    loss, metrics = OBJECTIVES["gepo_vcpo"](batch, logp, clip=0.2, baseline="min_variance")

A new objective is a function with the decorator `objective`, in a file of this folder or in a package of its own (see
`registry`).
"""

from p2prl.objectives.batch import Batch
from p2prl.objectives.ess import EssState, ess_ratio, lr_multiplier
from p2prl.objectives.objective import Objective, objective
from p2prl.objectives.registry import BUILT_IN, OBJECTIVES, find_objective

__all__ = [
    "BUILT_IN",
    "OBJECTIVES",
    "Batch",
    "EssState",
    "Objective",
    "ess_ratio",
    "find_objective",
    "lr_multiplier",
    "objective",
]
