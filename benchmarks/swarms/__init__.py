"""Whether a whole swarm keeps its learners busy, and survives faults and long runs."""
