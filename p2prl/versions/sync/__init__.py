"""Follow the swarm's head: fetch and serve manifests and weights."""
