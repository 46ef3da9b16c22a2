"""The Python API, which `p2prl` exports. docs/python-api.md describes it.

It calls the functions of `p2prl.operations`, each in a process of its own. So a script needs no torch, works inside
a notebook's event loop, and gets the very recipes, scores and exports that the command line gives.
"""
