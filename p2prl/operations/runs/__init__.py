"""Use what a run has stored: read, evaluate, export, track or delete it."""
