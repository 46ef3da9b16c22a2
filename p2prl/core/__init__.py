"""What every loop of a node shares: its context, the roster, pausing, supervision and the ports to child processes."""
