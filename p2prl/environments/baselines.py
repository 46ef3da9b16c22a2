"""Trivial baselines: what completions earn that ignore the problem.

They reveal reward hacks, such as copying the question, before a policy finds them.
"""

import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from typing import NamedTuple

EMPTY = "empty"
COPY = "the prompt"
EVERY = "every answer"
SAME = "the same answer"
ALTERED = "altered right answer"
MAX_LISTED = 26  # references in one baseline completion
TOLERATED = 0.1  # by which a copy may beat the best constant
MAX_ALTERED = 0.5
MAX_SAME = 0.9
_AFTER = {"9": "0", "z": "a", "Z": "A"}
_FREE = {EMPTY: "an empty completion", COPY: "a copy of the prompt", EVERY: "a list of other prompts' right answers"}
_ADVICE = "a model learns that instead of the task. Take a stricter grader, or a stricter option of this one"
_MARKUP = re.compile(r"(</?\w+>|\\[A-Za-z]+)")  # tags and LaTeX commands


class Task(NamedTuple):
    """`right` is "" where no reference is known. `member` names the environment of a mixture."""

    prompt: str
    right: str
    member: str = ""


def baseline_rewards(tasks: Sequence[Task], reward: Callable[[int, str], float]) -> tuple[dict[str, float], list[str]]:
    """Return the mean reward of each baseline. `reward` takes a task's position and a completion."""
    places: dict[str, list[int]] = defaultdict(list)
    for place, task in enumerate(tasks):
        places[task.member].append(place)
    rewards = defaultdict[str, list[float]](list)
    problems = []
    for member, own in places.items():
        found = defaultdict[str, list[float]](list)
        for place, completions in zip(own, baseline_completions([tasks[place] for place in own]), strict=True):
            for kind, completion in completions.items():
                found[kind].append(reward(place, completion))
        for kind, values in found.items():
            rewards[kind] += values
        name = f"{member}: " if len(places) > 1 else ""
        problems += [name + problem for problem in exploits(means_of(found))]
    return means_of(rewards), problems


def means_of(rewards: dict[str, list[float]]) -> dict[str, float]:
    return {kind: statistics.fmean(values) for kind, values in rewards.items()}


def baseline_completions(tasks: Sequence[Task]) -> list[dict[str, str]]:
    """Return each task's baseline completions, by kind."""
    common = [right for right, _ in Counter(task.right for task in tasks if task.right).most_common(MAX_LISTED)]
    guesses = {EVERY: "\n".join(common), SAME: common[0]} if common else {}
    found = []
    for task in tasks:
        other = altered(task.right)
        found.append({EMPTY: "", COPY: task.prompt} | guesses | ({ALTERED: other} if other != task.right else {}))
    return found


def altered(right: str) -> str:
    """Return the reference with other digits, or other letters if it has none. The last ones alone may not matter."""
    signs = "[0-9]" if re.search("[0-9]", right) else "[A-Za-z]"
    parts = _MARKUP.split(right)
    parts[::2] = [
        re.sub(signs, lambda found: _AFTER.get(found[0]) or chr(ord(found[0]) + 1), part) for part in parts[::2]
    ]
    return "".join(parts)


def exploits(means: dict[str, float]) -> list[str]:
    """Describe the baselines that earn more than a guess."""
    limit = means.get(SAME, 0.0) + TOLERATED
    found = [f"{what} earns {means[kind]:.2f}: {_ADVICE}" for kind, what in _FREE.items() if means.get(kind, 0) > limit]
    if means.get(SAME, 0.0) > MAX_SAME:
        found.append(f"always the same answer earns {means[SAME]:.2f}: {_ADVICE}")
    if means.get(ALTERED, 0.0) > MAX_ALTERED:
        found.append(f"right answers with other digits, or other letters, still earn {means[ALTERED]:.2f}")
    return found
