"""`p2prl demo`: a real swarm on this machine."""
