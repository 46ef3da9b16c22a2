"""A founder's own reward functions, with TRL's signature.

The file travels by hash like a data file. Only `process` imports it, only `client` starts that process, and only on a
machine whose owner has agreed to that hash (`consent`). Everything else reads it as text (`source`).
"""
