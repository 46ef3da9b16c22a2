"""Rewards for GSM8K: the right final number, and a little for stating it as asked."""

import re

NUMBER = re.compile(r"-?\d[\d,]*(?:\.\d+)?")


def _last_number(text: str) -> float | None:
    numbers = NUMBER.findall(text)
    return float(numbers[-1].replace(",", "")) if numbers else None


def correct(completions: list[str], answer: list[str], **columns: object) -> list[float]:
    """`answer` is the worked solution, which ends in "#### 72"."""
    return [float(_last_number(text) == _last_number(right)) for text, right in zip(completions, answer, strict=True)]


def final_line(completions: list[str], **columns: object) -> list[float]:
    return [float(bool(re.search(r"^#### -?[\d,.]+\Z", text.strip(), re.MULTILINE))) for text in completions]
