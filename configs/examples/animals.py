"""Count the animals in a list, word by word: `python animals.py > animals.jsonl`."""

import json
import random
from collections.abc import Sequence
from typing import NamedTuple

ANIMALS = "bear camel crab deer duck fox frog goat monkey rabbit shark sheep snake spider tiger wolf"
OTHERS = "banana basket cactus carrot cloud daisy hammer lemon mushroom pillow potato river rose tomato tree truck"
PLACES = ("first", "second", "third", "fourth", "fifth", "sixth", "seventh")
NUM_ROWS = 4000


class Problem(NamedTuple):
    question: str
    solution: str
    answer: int


def problem(source: random.Random, animals: Sequence[str], others: Sequence[str]) -> Problem:
    answer = source.randrange(1, len(PLACES))
    words = source.sample(animals, answer) + source.sample(others, len(PLACES) - answer)
    source.shuffle(words)
    lines = []
    count = 0
    for place, word in zip(PLACES, words, strict=True):
        count += word in animals
        verdict = "an animal, so the count rises to" if word in animals else "not an animal, so the count stays at"
        lines.append(f"The {place} word is {word}. A {word} is {verdict} {count}.")
    question = f"How many of these are animals: {', '.join(words)}?"
    return Problem(question, "\n".join([*lines, f"The answer is {answer}."]), answer)


if __name__ == "__main__":
    for number in range(NUM_ROWS):
        question, _, answer = problem(random.Random(number), ANIMALS.split(), OTHERS.split())
        print(json.dumps({"question": question, "answer": answer}))
