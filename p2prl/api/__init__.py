"""The Python API, which `p2prl` exports. docs/steering.md describes it.

Whatever loads a model or runs reward code does so in a `p2prl` process of its own. So a script needs no torch, works inside
a notebook's event loop, and gets the very recipes, scores and exports that the command line gives.
"""
