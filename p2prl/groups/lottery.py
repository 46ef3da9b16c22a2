"""The released name of `prompt_assignment`, from which engine plugins import."""

from p2prl.groups.prompt_assignment import Numbers, numbers_of, prompt_index

__all__ = ["Numbers", "numbers_of", "prompt_index"]
