"""A lookup in a table that is drawn anew for each group. Without the tool, one answer in twenty is right."""

import random

KEYS = "ABCDEFGH"
VALUES = [str(number) for number in range(10, 30)]


class Table:
    def reset(self, **row):
        self._values = dict(zip(KEYS, random.sample(VALUES, len(KEYS)), strict=True))
        key = random.choice(KEYS)
        self.answer = self._values[key]
        return f"What is the value of {key}?"

    def lookup(self, key: str) -> str:
        """Return the value of a key.

        Args:
            key: A capital letter.
        """
        return self._values[key]


def correct(completions, environments, **columns):
    pairs = zip(completions, environments, strict=True)
    return [float(messages[-1]["content"] == table.answer) for messages, table in pairs]
