"""Operating-system building blocks: child processes, confinement, keys, signed records, paths and the database."""
