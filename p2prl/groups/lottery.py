"""The released import path of `prompt_assignment`, which engine plugins use."""

from p2prl.groups.prompt_assignment import MAX_TICKETS, NUMBER_BYTES, Numbers, numbers_of, prompt_index, sampling_key

__all__ = ["MAX_TICKETS", "NUMBER_BYTES", "Numbers", "draw_key", "numbers_of", "prompt_index"]

draw_key = sampling_key
