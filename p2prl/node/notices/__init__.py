"""Tell a node's owner about work that is lost or not used, and what helps."""
