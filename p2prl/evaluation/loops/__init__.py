"""A node's loops that score versions, exchange the results with peers, and act on them."""
