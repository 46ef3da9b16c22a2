"""Data sets: reading users' files and their answers, the held-out split, and the canonical file that peers exchange."""
