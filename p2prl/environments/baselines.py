"""Find out what answers earn that never read the task.

In: prompts with their right answers, a function that judges an answer. Out: mean rewards by kind of answer, and problems.

A model under training finds such answers by itself: it then copies the question instead of solving it.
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
MAX_LISTED = 26  # right answers that one answer names
TOLERATED = 0.1  # how much more than always the same answer a copy may earn
MAX_ALTERED = 0.5
MAX_SAME = 0.9
_AFTER = {"9": "0", "z": "a", "Z": "A"}
_FREE = {EMPTY: "an empty answer", COPY: "a copy of the prompt", EVERY: "a list of other prompts' right answers"}
_ADVICE = "a model learns that instead of the task. Take a stricter grader, or a stricter option of this one"
_MARKUP = re.compile(r"(</?\w+>|\\[A-Za-z]+)")  # tags and LaTeX commands


class Task(NamedTuple):
    """`right` is "" where no right answer is known. `member` names the environment of a mixture."""

    prompt: str
    right: str
    member: str = ""


def earned_for_nothing(
    tasks: Sequence[Task], reward: Callable[[int, str], float]
) -> tuple[dict[str, float], list[str]]:
    """Judge cheap answers to each task. `reward` takes a task's place and an answer."""
    places: dict[str, list[int]] = defaultdict(list)
    for place, task in enumerate(tasks):
        places[task.member].append(place)
    rewards = defaultdict[str, list[float]](list)
    problems = []
    for member, own in places.items():
        found = defaultdict[str, list[float]](list)
        for place, answers in zip(own, cheap_answers([tasks[place] for place in own]), strict=True):
            for kind, answer in answers.items():
                found[kind].append(reward(place, answer))
        for kind, values in found.items():
            rewards[kind] += values
        name = f"{member}: " if len(places) > 1 else ""
        problems += [name + problem for problem in gifts(means_of(found))]
    return means_of(rewards), problems


def means_of(rewards: dict[str, list[float]]) -> dict[str, float]:
    return {kind: statistics.fmean(values) for kind, values in rewards.items()}


def cheap_answers(tasks: Sequence[Task]) -> list[dict[str, str]]:
    """Return answers by kind for each task."""
    common = [right for right, _ in Counter(task.right for task in tasks if task.right).most_common(MAX_LISTED)]
    guesses = {EVERY: "\n".join(common), SAME: common[0]} if common else {}
    found = []
    for task in tasks:
        other = altered(task.right)
        found.append({EMPTY: "", COPY: task.prompt} | guesses | ({ALTERED: other} if other != task.right else {}))
    return found


def altered(right: str) -> str:
    """Return the answer with other digits, or other letters where there is none. The last ones alone may not matter."""
    signs = "[0-9]" if re.search("[0-9]", right) else "[A-Za-z]"
    parts = _MARKUP.split(right)
    parts[::2] = [
        re.sub(signs, lambda found: _AFTER.get(found[0]) or chr(ord(found[0]) + 1), part) for part in parts[::2]
    ]
    return "".join(parts)


def gifts(means: dict[str, float]) -> list[str]:
    """Return which cheap answers earn more than a guess."""
    limit = means.get(SAME, 0.0) + TOLERATED
    found = [f"{what} earns {means[kind]:.2f}: {_ADVICE}" for kind, what in _FREE.items() if means.get(kind, 0) > limit]
    if means.get(SAME, 0.0) > MAX_SAME:
        found.append(f"always the same answer earns {means[SAME]:.2f}: {_ADVICE}")
    if means.get(ALTERED, 0.0) > MAX_ALTERED:
        found.append(f"right answers with other digits, or other letters, still earn {means[ALTERED]:.2f}")
    return found
