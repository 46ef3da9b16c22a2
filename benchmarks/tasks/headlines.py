"""Summaries for a base model: say in eight tokens who has moved, what their job is, and where they live now.

`python headlines.py` prints the rows, whose people are made up. No default was tuned on this task.
"""

import re

NAMES = "Anna Ben Clara David Emma Frank Grace Henry Julia Kevin Laura Mark Nina Oscar Paul Rachel Simon Tina"
JOBS = "nurse teacher pilot farmer lawyer chef dentist painter singer banker driver writer dancer coach judge mechanic"
CITIES = "Paris Rome Berlin Madrid Tokyo Boston Dublin Vienna Sydney Toronto Cairo Oslo Seoul Athens Denver Miami"
STORIES = (
    "{name}, a young {job}, has moved from {old} to {new}.",
    "{name} works as a {job}, and came to {new} from {old}.",
    "After years in {old}, a {job} named {name} has settled in {new}.",
)


def has_facts(completions: list[str], facts: list[str], old: list[str], **columns: object) -> list[float]:
    """Return a third for each fact that a completion names. Naming the old city costs a third."""
    rewards = []
    for completion, wanted, unwanted in zip(completions, facts, old, strict=True):
        words = set(re.findall("[a-z]+", completion.lower()))
        num_points = len(words.intersection(wanted.lower().split())) - (unwanted.lower() in words)
        rewards.append(max(0, num_points) / 3)
    return rewards


if __name__ == "__main__":
    import json
    import random

    source = random.Random(0)
    for _ in range(1000):
        name = source.choice(NAMES.split())
        job = source.choice(JOBS.split())
        old, new = source.sample(CITIES.split(), 2)
        story = source.choice(STORIES).format(name=name, job=job, old=old, new=new)
        print(json.dumps({"prompt": f"{story} In short:", "facts": f"{name} {job} {new}", "old": old}))
