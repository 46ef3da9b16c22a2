"""Tasks: environments by name, their graders, and the child process that makes prompts and scores completions."""
