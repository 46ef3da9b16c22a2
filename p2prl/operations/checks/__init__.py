"""Try a recipe before a swarm trains on it, so that its faults show at once."""
