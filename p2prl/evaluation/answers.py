"""Counts the answers in an evaluation's completions, and scores each label where the references are a few labels. Pure."""

import re
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import fmean

from p2prl.environments.display import DecodedGroup
from p2prl.evaluation.details import MAX_ANSWER_CHARACTERS, MAX_LABELS, Answers, LabelScore
from p2prl.evaluation.summary import join_by_prompt
from p2prl.recipe import Recipe
from p2prl.runtime.text import truncate

MIN_PROMPTS = 8
PROMPTS_PER_LABEL = 3
END_CHARACTERS = 400
CLEARLY_LESS = 0.25
_NUMBER = re.compile(r"-?\d+(?:[.,]\d+)*")
# A label is no part of a longer word. That says nothing in Thai, Lao, Japanese, Chinese and Korean, where words touch.
_LETTER = r"[^\W\u0e00-\u0eff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af]"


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
    columns = [[each.rewards.get(name) or 0.0 for each in completions] for name in recipe.reward.functions]
    readings = [list(map(_reader(list(counts), are_labels, is_last=is_last), texts)) for is_last in (True, False)]
    given, right = _best_reading(readings, wanted, columns or [[float(each.reward > 0.5) for each in completions]])
    # Rewards that never vary may not judge the label at all, unless the texts bear them out.
    is_judged = len(set(right)) > 1 or right == [each == other for each, other in zip(wanted, given, strict=True)]
    fair_share = max(counts.values(), default=0) / len(groups)
    # One answer can't be right for more than its share, so the rewards must read the completions in another way.
    is_misread = fmean(right) > (1 + fair_share) / 2
    ((commonest, times),) = Counter(texts if is_misread else given).most_common(1)
    if not counts:
        fair_share = _rewarded_share(groups, texts, commonest)
    labels = tuple(
        LabelScore(
            label=truncate(label, MAX_ANSWER_CHARACTERS),
            num_prompts=count,
            right=fmean(is_right for is_right, each in zip(right, wanted, strict=True) if each == label),
            given=given.count(label) / len(given),
        )
        for label, count in (counts.most_common() if are_labels and is_judged else ())
    )
    return Answers(len(groups), truncate(commonest, MAX_ANSWER_CHARACTERS), times / len(given), fair_share, labels)


def _rewarded_share(groups: Sequence[DecodedGroup], texts: Sequence[str], answer: str) -> float:
    """Return the share of prompts for which an answer earns about its highest reward. `texts` are of all scored completions.

    If every prompt gets it and none pays less, it may as well exploit the reward. Nothing is known then, and the share is 0.
    """
    scored = [(group.index, reward) for group in groups for reward in group.rewards]
    earned = [(index, reward) for (index, reward), text in zip(scored, texts, strict=True) if text == answer]
    highest = max(reward for _, reward in earned)
    share = len({index for index, reward in earned if reward >= highest - CLEARLY_LESS * abs(highest)}) / len(groups)
    return share if share < 1 else 0.0


def _reader(references: Sequence[str], are_labels: bool, *, is_last: bool) -> Callable[[str], str]:
    """Return what finds a completion's answer: its last or first label or number, or else its whole text."""
    if are_labels:
        choices = "|".join(map(re.escape, sorted(references, key=len, reverse=True)))
        has_letters = any(len(label) == 1 for label in references)  # The option A is not the word "a".
        pattern = re.compile(rf"(?<!{_LETTER})(?:{choices})(?!{_LETTER})", 0 if has_letters else re.IGNORECASE)
    elif references and all(len(_NUMBER.findall(each)) == 1 for each in references):
        pattern = _NUMBER
    else:
        return str
    spelled = {each.casefold(): each for each in references}

    def read(text: str) -> str:
        found: list[str] = (
            pattern.findall(text[-END_CHARACTERS:])[::-1] if is_last else pattern.findall(text[:END_CHARACTERS])
        )
        return spelled.get(found[0].casefold(), found[0]) if found else text

    return read


def _best_reading(
    readings: Sequence[list[str]], wanted: Sequence[str], columns: Sequence[Sequence[float]]
) -> tuple[list[str], list[bool]]:
    """Return the answers and which of them are right, by the reading and the reward function that agree best.

    So a format reward doesn't judge, and "1/5" is not read as 5.
    """
    candidates = []
    for given in readings:
        matches = [each == other for each, other in zip(wanted, given, strict=True)]
        for right in (verdict for column in columns for verdict in _verdicts(column, sum(matches))):
            agreement = sum(each == other for each, other in zip(right, matches, strict=True))
            is_confirmed = len(set(right)) > 1
            candidates.append(((agreement, is_confirmed), given, right))
    return max(candidates, key=lambda each: each[0])[1:]


def _verdicts(column: Sequence[float], num_matches: int) -> Iterator[list[bool]]:
    """Yield each way in which a reward function may say which completions are right."""
    ordered = sorted(column)
    middle = (ordered[0] + ordered[-1]) / 2 if ordered[0] < ordered[-1] else 0.0
    yield [value > middle for value in column]
    if (lowest_right := ordered[-num_matches]) > ordered[0]:  # Partial credit may lie above the middle.
        yield [value >= lowest_right for value in column]
