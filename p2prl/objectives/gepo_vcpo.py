"""The import path that `gepo.gepo_vcpo` had in 0.1.0."""

from p2prl.objectives.gepo import gepo_vcpo

__all__ = ["gepo_vcpo"]
