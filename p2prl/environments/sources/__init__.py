"""Where prompts come from: built-in tasks, data sets, reasoning-gym, verifiers and plug-ins."""
