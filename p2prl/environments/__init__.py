"""Prompts and rewards: environments by name, and the child process that scores completions."""
