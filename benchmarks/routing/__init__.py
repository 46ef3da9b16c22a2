"""Studies on tasks whose answer is one token, such as configs/examples/routing.py."""
