"""Whether a model learns, and how fast: with real nodes, more workers, committees and tools, and beside TRL."""
