"""What every loop of a node shares: its context, who may train, pausing, supervision and interfaces to child processes."""
