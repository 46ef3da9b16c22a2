"""The parts of the transformers engine: the running batch, and two ways to keep its KV cache."""
