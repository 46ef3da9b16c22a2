"""What a public swarm shows to non-members, and how they find it."""
