"""Get the files that a node needs before it can start: the base model, data, code and inherited weights."""
