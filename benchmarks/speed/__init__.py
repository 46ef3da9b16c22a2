"""The time and memory that one machine needs for commands, generation, steps and whole versions."""
