"""Images in prompts: which models read them, their tokens, and the pass through the frozen image tower."""
