"""The tutorial's task: answer a sum correctly and briefly. Run this file to print its data as CSV."""

import re


def correct(completions: list[str], answer: list[str], **kwargs: object) -> list[float]:
    """1 if the last number is the answer."""
    return [
        float(re.findall(r"\d+", text)[-1:] == [str(right)]) for text, right in zip(completions, answer, strict=True)
    ]


def brief(completions: list[str], **kwargs: object) -> list[float]:
    """1 for a single word, and less for more."""
    return [1 / len(text.split()) if text.strip() else 0.0 for text in completions]


if __name__ == "__main__":
    print("prompt,answer")
    for first in range(1, 41):
        for second in range(1, 21):
            print(f"What is {first} + {second}?,{first + second}")
