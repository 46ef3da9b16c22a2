"""What stale rollouts cost, by objective."""
