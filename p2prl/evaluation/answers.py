"""Counts the answers in an evaluation's completions, and scores each label where the references are a few labels. Pure."""

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from statistics import fmean

from p2prl.environments.display import DecodedCompletion, DecodedGroup
from p2prl.evaluation.details import MAX_ANSWER_CHARACTERS, MAX_LABELS, Answers, LabelScore
from p2prl.evaluation.summary import join_by_prompt
from p2prl.recipe import Recipe
from p2prl.runtime.text import truncate

MIN_PROMPTS = 8
PROMPTS_PER_LABEL = 3
END_CHARACTERS = 400
_NUMBER = re.compile(r"-?\d+(?:[.,]\d+)*")


def count_answers(recipe: Recipe, groups: Sequence[DecodedGroup], references: Mapping[int, str]) -> Answers:
    """`references` has the reference answer of each prompt index, or "" for none."""
    groups = [group for group in join_by_prompt(groups) if group.rewards]
    if len({group.prompt for group in groups}) < MIN_PROMPTS:
        return Answers()
    counts = Counter(references[group.index] for group in groups if references[group.index])
    are_labels = 2 <= len(counts) <= min(MAX_LABELS, counts.total() / PROMPTS_PER_LABEL)
    completions = [each for group in groups for each in group.answers if each.is_scored]
    wanted = [references[group.index] for group in groups for _ in group.rewards]
    texts = [" ".join(turn.text for turn in each.turns if turn.drawn).strip() for each in completions]
    given = list(map(_reader(list(counts), are_labels), texts))
    right = _are_right(recipe, completions, wanted, given)
    fair_share = max(counts.values(), default=1) / len(groups)
    # One answer can't be right for more than its share, so the rewards must read the completions in another way.
    is_misread = fmean(right) > (1 + fair_share) / 2
    ((commonest, times),) = Counter(texts if is_misread else given).most_common(1)
    labels = tuple(
        LabelScore(
            label=truncate(label, MAX_ANSWER_CHARACTERS),
            num_prompts=count,
            right=fmean(is_right for is_right, each in zip(right, wanted, strict=True) if each == label),
            given=given.count(label) / len(given),
        )
        for label, count in (counts.most_common() if are_labels else ())
    )
    return Answers(len(groups), truncate(commonest, MAX_ANSWER_CHARACTERS), times / len(given), fair_share, labels)


def _reader(references: Sequence[str], are_labels: bool) -> Callable[[str], str]:
    """Return what finds a completion's answer: its last label or number, or else its whole text."""
    if are_labels:
        choices = "|".join(map(re.escape, sorted(references, key=len, reverse=True)))
        has_letters = any(len(label) == 1 for label in references)  # The option A is not the word "a".
        pattern = re.compile(rf"(?<!\w)(?:{choices})(?!\w)", 0 if has_letters else re.IGNORECASE)
    elif references and all(len(_NUMBER.findall(each)) == 1 for each in references):
        pattern = _NUMBER
    else:
        return str
    spelled = {each.casefold(): each for each in references}

    def read(text: str) -> str:
        found: list[str] = pattern.findall(text[-END_CHARACTERS:])
        return spelled.get(found[-1].casefold(), found[-1]) if found else text

    return read


def _are_right(
    recipe: Recipe, completions: Sequence[DecodedCompletion], wanted: Sequence[str], given: Sequence[str]
) -> list[bool]:
    """Judge by the reward function that best agrees with the references, so that a format reward doesn't count."""
    matches = [each == other for each, other in zip(wanted, given, strict=True)]
    columns = [[each.rewards.get(name) or 0.0 for each in completions] for name in recipe.reward.functions]
    verdicts = []
    for column in columns or [[each.reward for each in completions]]:
        middle = (min(column) + max(column)) / 2 if len(set(column)) > 1 else 0.0
        verdicts.append([value > (middle if columns else 0.5) for value in column])
    return max(verdicts, key=lambda column: sum(each == other for each, other in zip(column, matches, strict=True)))
