"""Limits on environment code: time, memory, files and the network."""
