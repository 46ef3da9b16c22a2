"""The node: creates its stores, runs its loops, reports its state."""
