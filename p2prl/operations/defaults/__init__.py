"""The values that a new recipe gets where its founder gives none, and those that come from a config of TRL."""
