"""The name that `trust_region` had in 0.1.0."""

from p2prl.objectives.trust_region import cispo, dppo, m2po, minpro, r2vpo

__all__ = ["cispo", "dppo", "m2po", "minpro", "r2vpo"]
