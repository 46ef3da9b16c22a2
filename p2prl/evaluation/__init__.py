"""Held-out evaluation of versions: who evaluates, the combined scores, the best version, and cross-checks."""
