"""What the benchmarks share: reports, child processes, and training without a swarm."""
