"""Commands that write, check and try recipes."""
