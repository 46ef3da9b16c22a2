"""Custom reward functions with TRL's signature, written by a recipe's author.

The file travels by hash like a data file. Only `process` imports it, only `client` starts that process, and only on a
machine whose owner has agreed to that hash (`consent`). Everything else reads it as text (`source`).
"""
