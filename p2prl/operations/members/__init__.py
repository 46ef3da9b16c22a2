"""Decide who belongs to a swarm: its keys, its roster and removals."""
