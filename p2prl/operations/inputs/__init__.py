"""Turn what a founder brings into the sections of a recipe: a model, data, reward code and tools."""
