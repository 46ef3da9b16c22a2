"""Commands that run and watch a node."""
