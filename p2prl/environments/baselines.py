"""Measures the rewards of trivial completions that ignore the problem.

They reveal reward hacks, such as copying the question, before a policy finds them.
"""

import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

EMPTY = "empty"
COPY = "the prompt"
EVERY = "every answer"
SAME = "the same answer"
ALTERED = "altered right answer"
RIGHT = "right answer"
REFUSAL = "a refusal"
MAX_LISTED = 26  # references in one baseline completion
TOLERATED = 0.1  # margin by which a baseline may beat the best constant answer
MAX_ALTERED = 0.5  # this and the next: the mean reward above which that baseline is reported
MAX_SAME = 0.9
_WRAP_AROUND = {"9": "0", "z": "a", "Z": "A"}
_DESCRIPTIONS = {
    EMPTY: "an empty completion",
    COPY: "a copy of the prompt",
    EVERY: "a list of other prompts' right answers",
}
_ADVICE = "a model learns that instead of the task. Take a stricter grader, or a stricter option of this one"
_MARKUP = re.compile(r"(</?\w+>|\\[A-Za-z]+)")  # tags and LaTeX commands


class Task(NamedTuple):
    """`right` is the reference answer, "" if unknown. `member` names the environment within a mixture."""

    prompt: str
    right: str
    member: str = ""


def baseline_rewards(tasks: Sequence[Task], reward: Callable[[int, str], float]) -> tuple[dict[str, float], list[str]]:
    """Return each baseline's mean reward, and the exploits found. `reward` takes a task's position and a completion."""
    indices_by_member: dict[str, list[int]] = defaultdict(list)
    for index, task in enumerate(tasks):
        indices_by_member[task.member].append(index)
    rewards = defaultdict[str, list[float]](list)
    problems = []
    for member, indices in indices_by_member.items():
        member_rewards = defaultdict[str, list[float]](list)
        for index, completions in zip(indices, baseline_completions([tasks[index] for index in indices]), strict=True):
            for kind, completion in completions.items():
                member_rewards[kind].append(reward(index, completion))
        for kind, values in member_rewards.items():
            rewards[kind] += values
        name = f"{member}: " if len(indices_by_member) > 1 else ""
        problems += [name + problem for problem in exploits(means_of(member_rewards))]
    return means_of(rewards), problems


def means_of(rewards: dict[str, list[float]]) -> dict[str, float]:
    return {kind: statistics.fmean(values) for kind, values in rewards.items()}


def baseline_completions(tasks: Sequence[Task]) -> list[dict[str, str]]:
    """Return each task's baseline completions, by kind."""
    common = [right for right, _ in Counter(task.right for task in tasks if task.right).most_common(MAX_LISTED)]
    guesses = {EVERY: "\n".join(common), SAME: common[0]} if common else {}
    completions = []
    for task in tasks:
        other = altered(task.right)
        completions.append({EMPTY: "", COPY: task.prompt} | guesses | ({ALTERED: other} if other != task.right else {}))
    return completions


def altered(right: str) -> str:
    """Return the reference with every digit changed, or every letter if it has none. A grader may ignore the last few."""
    pattern = "[0-9]" if re.search("[0-9]", right) else "[A-Za-z]"
    parts = _MARKUP.split(right)  # the text is at even indices, the markup at odd ones
    parts[::2] = [
        re.sub(pattern, lambda match: _WRAP_AROUND.get(match[0]) or chr(ord(match[0]) + 1), part) for part in parts[::2]
    ]
    return "".join(parts)


def exploits(means: dict[str, float]) -> list[str]:
    """Describe the baselines that earn more than a guess."""
    limit = means.get(SAME, 0.0) + TOLERATED
    problems = [
        f"{what} earns {means[kind]:.2f}: {_ADVICE}"
        for kind, what in _DESCRIPTIONS.items()
        if means.get(kind, 0) > limit
    ]
    if means.get(SAME, 0.0) > MAX_SAME:
        problems.append(f"always the same answer earns {means[SAME]:.2f}: {_ADVICE}")
    if means.get(ALTERED, 0.0) > MAX_ALTERED:
        problems.append(f"right answers with other digits, or other letters, still earn {means[ALTERED]:.2f}")
    return problems


def function_exploits(by_function: Mapping[str, Mapping[str, float]]) -> list[str]:
    """Describe the baselines for which a reward function pays more than for a guess. Its values may have any scale.

    One of several functions may rightly pay for brevity, so it counts only if it also tells right answers from wrong ones.
    """
    problems = []
    for name, means in by_function.items():
        low = min(0.0, *means.values())
        high = max(means.values())
        guess = max(means.get(SAME, low), means.get(REFUSAL, low))
        margin = TOLERATED * (high - low)
        grades = means.get(RIGHT, low) > means.get(ALTERED, guess) + margin
        if grades:
            paid = [
                kind
                for kind in _DESCRIPTIONS
                if means.get(kind, low) > max(min(guess, high - 2 * margin) + margin, (low + high) / 2)
            ]
        else:
            is_best = all(0 < each.get(EMPTY, 0.0) >= max(each.values()) for each in by_function.values())
            paid = [EMPTY] if is_best else []
        problems += [
            f"{_DESCRIPTIONS[kind]} earns {means[kind]:.2f} from {name}: a model may learn that instead of the task. Let "
            "the function pay less for it"
            for kind in paid
        ]
    return problems
