"""The released import path of an engine's `Plan`, which `p2prl.planning.engine` defines."""

from p2prl.planning.engine import Machine, Model, Plan, Wish, after_kill, decide

__all__ = ["Machine", "Model", "Plan", "Wish", "after_kill", "decide"]
