"""An agent of two turns: the model names the person to look up, and then reads their city from the entry.

Run this file to print its data as CSV.
"""

import itertools
from typing import Any

NAMES = "Anna Ben Carl Dora Emma Fred Gina Hugo Ida Jack Kate Leo Mia Nick Olga Paul Rosa Sam Tina Victor".split()
CITIES = "Paris Rome Berlin Madrid Vienna Oslo Cairo Tokyo Lima Delhi Boston Sydney Dublin Prague Athens Seoul".split()


async def solve(model: Any, name: str, city: str, **row: object) -> float:
    """Each right turn earns a half, divided by its number of words."""
    client = model.client()
    messages = [
        {"role": "system", "content": "Answer in one word."},
        {"role": "user", "content": "I seek Tom. Which name?"},
        {"role": "assistant", "content": "Tom"},
    ]
    steps = [(f"I seek {name}. Which name?", name), (f"{name} lives in {city}. Which city?", city)]
    reward = 0.0
    for question, right in steps:
        messages.append({"role": "user", "content": question})
        (choice,) = (await client.chat.completions.create(model=model.name, messages=messages)).choices
        text = choice.message.content or ""
        if right not in text or choice.finish_reason == "length":
            break
        reward += 0.5 / len(text.split())
        messages.append({"role": "assistant", "content": text})
    return reward


if __name__ == "__main__":
    print("name,city")
    for pair in itertools.product(NAMES, CITIES):
        print(*pair, sep=",")
