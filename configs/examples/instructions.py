"""Instruction following: generated prompts with one checkable rule each. Run this file to write the prompts."""

import re
from collections.abc import Callable

RULES: dict[str, tuple[str, Callable[[str], object]]] = {
    "no_comma": ("Use no commas at all.", lambda text: "," not in text),
    "lowercase": ("Write in lowercase letters only.", str.islower),
    "capitals": ("Write in capital letters only.", str.isupper),
    "quoted": ("Put your whole reply in double quotation marks.", lambda text: re.fullmatch(r'(?s)".+"', text)),
    "title": ("Give it a title in double angular brackets, like <<title>>.", lambda text: re.search(r"<<.+>>", text)),
    "bullets": ("Use exactly 3 bullet points.", lambda text: len(re.findall(r"(?m)^\s*[*-] ", text)) == 3),
    "postscript": ("End with a postscript that starts with P.S.", lambda text: re.search(r"\nP\.S\. ?\w", text)),
    "highlight": ("Highlight two parts like *this*.", lambda text: len(re.findall(r"\*[^*\n]+\*", text)) >= 2),
    "short": ("Use fewer than 30 words.", lambda text: len(text.split()) < 30),
}
TASKS = ("Write a short poem about {}.", "Explain {} to a child.", "Write an advertisement for {}.", "Describe {}.")
TOPICS = (
    "rivers",
    "bread",
    "trains",
    "the moon",
    "chess",
    "gardens",
    "winter",
    "bees",
    "maps",
    "tea",
    "music",
    "sleep",
)


def follows(completions: list[str], rule: list[str], topic: list[str], **columns: object) -> list[float]:
    """A completion must also have some words on its topic, or saying nothing would follow most rules."""
    rewards = []
    for text, name, about in zip(completions, rule, topic, strict=True):
        has_content = len(text.split()) >= 8 and about.split()[-1][:4] in text.lower()
        rewards.append(float(has_content and bool(RULES[name][1](text.strip()))))
    return rewards


def varied(completions: list[str], **columns: object) -> list[float]:
    """The share of word triples that are not repeated."""
    triples = [list(zip(words, words[1:], words[2:], strict=False)) for words in map(str.split, completions)]
    return [len(set(each)) / max(1, len(each)) for each in triples]


if __name__ == "__main__":
    import itertools
    import json

    for task, about, (name, (sentence, _)) in itertools.product(TASKS, TOPICS, RULES.items()):
        print(json.dumps({"prompt": f"{task.format(about)} {sentence}", "rule": name, "topic": about}))
