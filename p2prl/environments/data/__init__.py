"""Data sets: reading users' files, and the canonical file that travels between peers."""
