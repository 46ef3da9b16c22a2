"""Constrained generation for a base model: write a text that uses three given words, without repeating itself.

`python keywords.py` prints the rows. The task played no part in the design of the objective, but the rules
of the surplus were chosen on it.
"""

import re

NOUNS = (
    "dog cat horse bird fish river mountain forest beach island garden kitchen school church hospital market bridge train "
    "boat car plane bicycle doctor teacher farmer soldier king queen child mother brother friend letter book song picture "
    "window door table chair knife bottle coffee bread apple cake fire snow rain storm moon winter summer night money gold"
)
MIN_DIFFERENT_WORDS = 20


def uses_keywords(completions: list[str], keywords: list[str], **columns: object) -> list[float]:
    """Return the share of the keywords that each completion has. A short or repetitive completion earns only a part of it."""
    rewards = []
    for completion, wanted in zip(completions, map(str.split, keywords), strict=True):
        words = set(re.findall("[a-z]+", completion.lower()))
        share = sum(word in words or f"{word}s" in words for word in wanted) / len(wanted)
        rewards.append(share * min(1.0, len(words) / MIN_DIFFERENT_WORDS))
    return rewards


if __name__ == "__main__":
    import json
    import random

    source = random.Random(0)
    for _ in range(1000):
        chosen = source.sample(NOUNS.split(), 3)
        prompt = "This story is about the {}, the {} and the {}. One day,".format(*chosen)
        print(json.dumps({"prompt": prompt, "keywords": " ".join(chosen)}))
