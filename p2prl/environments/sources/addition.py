"""Addition, with answers written lowest digit first: the environment that ships with p2prl.

The prompt `47+85=` pays 1 for exactly `231`, else 0.

Both numbers have `digits` digits, none above `max_digit`; with 4 or less no sum has a carry, which is easier.
"""

import random
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from p2prl.data.split import held_out
from p2prl.environments.protocol import HELD_OUT_FROM, keywords, package_version, refuse_unknown
from p2prl.errors import ConfigError


class Addition:
    """Implements `protocol.Environment` and `protocol.Answered`."""

    name = "addition"
    num_prompts: int | None = None

    def __init__(self, version: str, *, digits: int = 2, max_digit: int = 9) -> None:
        for key, value, lowest, highest in (("digits", digits, 1, 8), ("max_digit", max_digit, 2, 9)):
            if type(value) is not int or not lowest <= value <= highest:
                raise ConfigError(f"{key} = {value!r} is not a whole number from {lowest} to {highest}; correct it")
        self.version = version
        self._digits = digits
        self._max_digit = max_digit
        self.pair = lru_cache(maxsize=64)(self._pair)  # for all completions to a prompt

    def _number(self, source: random.Random) -> int:
        lowest = 0 if self._digits == 1 else 1
        value = source.randint(lowest, self._max_digit)
        for _ in range(self._digits - 1):
            value = value * 10 + source.randint(0, self._max_digit)
        return value

    def _pair(self, index: int) -> tuple[int, int]:
        """Return the numbers to add, sampled again until they are a held-out pair exactly if the index is a held-out one."""
        source = random.Random(index)
        while True:
            pair = self._number(source), self._number(source)
            if held_out(f"{pair[0]}+{pair[1]}") == (index >= HELD_OUT_FROM):
                return pair

    def prompt(self, index: int) -> str:
        first, second = self.pair(index)
        return f"{first}+{second}="

    def answer(self, index: int) -> str:
        return str(sum(self.pair(index)))[::-1]

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        expected = self.answer(index)
        return (1.0, "right") if answer == expected else (0.0, f"expected {expected}")


def entries(folders: Sequence[Path]) -> list[tuple[str, str, str]]:
    return [("addition", package_version("p2prl"), "two numbers, answers lowest digit first")]


def parameters(name: str, params: Mapping[str, Any]) -> Mapping[str, Any]:
    return {key: default for key, default in keywords(Addition).items() if key != "version"}


def load(name: str, params: Mapping[str, Any], folders: Sequence[Path]) -> Addition:
    refuse_unknown(params, parameters(name, params), "environment addition")
    return Addition(package_version("p2prl"), **params)
