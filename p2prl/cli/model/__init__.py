"""Commands that read a run's results: weights, completions and metrics."""
