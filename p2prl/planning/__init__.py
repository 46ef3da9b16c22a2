"""Predict what a machine can do for a recipe: engine, precision, memory, time, disk and traffic."""
