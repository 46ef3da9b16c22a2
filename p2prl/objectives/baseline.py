"""The import path and name that VCPO's baseline had in 0.1.0."""

from p2prl.objectives.vcpo import min_variance_advantage

least_variance_advantage = min_variance_advantage
