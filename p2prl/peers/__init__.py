"""The other nodes of the swarm: discovery, liveness, reputations, and the small records that nodes exchange."""
