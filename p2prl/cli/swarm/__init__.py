"""Commands that found, publish and join swarms."""
