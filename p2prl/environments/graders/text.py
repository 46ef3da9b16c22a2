"""The graders that compare texts, numbers and letters. They read a completion as a careful person would.

A grader's options are its keyword arguments, and a gold is a reference answer as the grader has parsed it.
Nodes recompute each other's rewards, so all members of a swarm must grade alike.
"""

import re
import string
import unicodedata
from abc import ABC, abstractmethod
from collections import Counter
from fractions import Fraction
from typing import Any

from p2prl.data.extract import extract
from p2prl.data.numbers import last_number, only_number
from p2prl.errors import ConfigError
from p2prl.models.chat.thoughts import THINK_CLOSE, THINK_OPEN

UNFINISHED = "the completion ends inside its reasoning"
MAX_CHARACTERS = 4000  # at the end of a completion, which `number` and `math` read
_EMPHASIS = re.compile(r"(?<![\w)}*])(\*\*|__|\*|`)(?=[^\s*])([^\n]{1,300}?)(?<=\S)\1(?![\w(])")
_PUNCTUATION = str.maketrans("", "", string.punctuation + "\u2018\u2019\u201c\u201d«»¿¡。、\uff0c\uff01\uff1f")
_HAN_AND_KANA = re.compile("([\u3040-\u30ff\u4e00-\u9fff])")  # these scripts have no spaces, so each sign is a word
_WORD_FOLLOWS = r"[ \t]{1,4}(?!(?:is|was|because|since|as|and|or)\b)\w"  # after "A" and "I": then they are words
# After "the answer is", any capital counts. A lower-case letter must precede punctuation or the end, since "a" is a word.
_STATED_CHOICE = re.compile(
    r"\b(?i:answer|choice|option)(?i:\s{1,4}is)?\s{0,4}[:=]?\W{0,4}"
    rf"(?:(?!I{_WORD_FOLLOWS})([A-Z])(?!\w|['\u2019]\w)|([a-z])(?=[\])}}*.,;:]|\s{{0,4}}(?:[-:\n]|\Z)))"
)
_LONE_LETTER = re.compile(rf"(?<![\w'\u2019])(?![AI]{_WORD_FOLLOWS})([A-Z])(?!\w|['\u2019]\w)")
_ONLY_LETTER = re.compile(r"\W{0,4}([A-Za-z])\W{0,4}")
_MAX_PATTERN_CHARACTERS = 1000


class Grader(ABC):
    package = "p2prl"  # whose version decides the rewards

    def gold(self, value: object, where: str) -> Any:
        """Return a row's reference as `grade` takes it. Raises ConfigError if nothing can be graded by it."""
        return str(value).strip()

    def for_prompt(self, gold: Any, prompt: str) -> Any:
        """Return `gold` with what `grade` must know of the row's prompt."""
        return gold

    @abstractmethod
    def grade(self, gold: Any, answer: str) -> tuple[float, str]:
        """Return the reward and its reason."""

    def reference(self, gold: Any) -> str | None:
        """Return an answer that earns 1, or None if none is known."""
        return str(gold)


class WithFallback(Grader):
    """Leaves a row to the second grader if the first can't read its reference."""

    def __init__(self, first: Grader, second: Grader) -> None:
        self._first = first
        self._second = second
        self.package = first.package if second.package == Grader.package else second.package

    def gold(self, value: object, where: str) -> tuple[Grader, Any]:
        try:
            return self._first, self._first.gold(value, where)
        except ConfigError:
            return self._second, self._second.gold(value, where)

    def for_prompt(self, gold: tuple[Grader, Any], prompt: str) -> tuple[Grader, Any]:
        return gold[0], gold[0].for_prompt(gold[1], prompt)

    def grade(self, gold: tuple[Grader, Any], answer: str) -> tuple[float, str]:
        return gold[0].grade(gold[1], answer)

    def reference(self, gold: tuple[Grader, Any]) -> str | None:
        return gold[0].reference(gold[1])


def verdict(right: bool, gold: object) -> tuple[float, str]:
    return (1.0, "right") if right else (0.0, f"expected {gold}"[:200])


def after_reasoning(completion: str) -> str | None:
    """Return what follows the last </think>; None if the completion ends inside <think>."""
    rest = completion.rpartition(THINK_CLOSE)[2]
    return None if THINK_OPEN in rest else rest


def without_emphasis(answer: str) -> str:
    return _EMPHASIS.sub(r"\2", answer)


class Exact(Grader):
    """Accepts the same text, apart from spaces, emphasis, Unicode's normal forms and a final full stop."""

    def __init__(self, ignore_case: bool = False) -> None:
        self._ignore_case = ignore_case

    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        ignores_case = self._ignore_case or gold in ("true", "false")
        wanted = _comparable(gold, ignores_case)
        is_right = any(_comparable(variant, ignores_case) == wanted for variant in (answer, without_emphasis(answer)))
        return verdict(is_right, gold)


def _comparable(answer: str, ignores_case: bool) -> str:
    plain = " ".join(unicodedata.normalize("NFC", answer).split())
    plain = plain.removesuffix(".") or plain
    return plain.casefold() if ignores_case else plain


class Number(Grader):
    """Accepts a completion whose boxed or last number is the reference, within the relative `tolerance`.

    With `decimal_comma`, 1,125 is 9/8. A point before three digits may then separate decimals or thousands.
    """

    def __init__(self, tolerance: float = 0.0, decimal_comma: bool = False) -> None:
        if not 0 <= tolerance < 1:
            raise ConfigError(f"tolerance = {tolerance} is not in 0 to 1; change it in the recipe")
        self._tolerance = Fraction(str(tolerance))
        self._decimal_comma = decimal_comma

    def gold(self, value: object, where: str) -> tuple[Fraction, str]:
        number = only_number(str(value))
        if number is None:
            raise ConfigError(f"the answer of {where}, {str(value)[:50]!r}, is not one number; correct it")
        return number, str(value)

    def grade(self, gold: tuple[Fraction, str], answer: str) -> tuple[float, str]:
        if not self._decimal_comma:
            return self._compare(gold, answer)
        thousands = r"(?<![0-9.,])[1-9][0-9]{0,2}(?:\.[0-9]{3})+(?![0-9])"
        readings = [re.sub(thousands, lambda number: number[0].replace(".", ""), answer)]
        readings += [] if re.search(r"[0-9]\.[0-9]{3}[.,][0-9]", answer) else [answer]
        return max(self._compare(gold, re.sub(r"(?<=[0-9])(?:,|\{,\})(?=[0-9])", ".", reading)) for reading in readings)

    def _compare(self, gold: tuple[Fraction, str], answer: str) -> tuple[float, str]:
        number, written = gold
        end = answer[-MAX_CHARACTERS:]
        candidate = last_number(extract("boxed", end) or without_emphasis(end))
        if candidate is None:
            return 0.0, "no plain number in the answer"
        return verdict(abs(candidate - number) <= self._tolerance * abs(number), written)

    def reference(self, gold: tuple[Fraction, str]) -> str:
        return gold[1]


class Regex(Grader):
    """With `pattern`, compares its last match (or its first group) with the row's reference.

    Without `pattern`, the row's reference is a pattern that the whole answer must match.
    """

    def __init__(self, pattern: str = "") -> None:
        self._pattern = _compiled(pattern, "pattern") if pattern else None

    def gold(self, value: object, where: str) -> Any:
        return str(value).strip() if self._pattern else _compiled(str(value), f"the answer of {where}")

    def grade(self, gold: Any, answer: str) -> tuple[float, str]:
        if self._pattern is None:
            return (1.0, "matches") if gold.fullmatch(answer.strip()) else (0.0, f"doesn't match {gold.pattern[:200]}")
        last = None
        for last in self._pattern.finditer(answer):  # noqa: B007
            pass
        if last is None:
            return 0.0, "the pattern is not in the answer"
        candidate = last.group(1) if self._pattern.groups else last.group()
        return verdict((candidate or "").strip() == gold, gold)

    def reference(self, gold: Any) -> str | None:
        return None


def _compiled(pattern: str, what: str) -> re.Pattern[str]:
    try:
        if len(pattern) > _MAX_PATTERN_CHARACTERS:
            raise ConfigError(f"{what} has {len(pattern)} characters, more than {_MAX_PATTERN_CHARACTERS}; shorten it")
        return re.compile(pattern, re.DOTALL)
    except (re.error, OverflowError, RecursionError) as error:
        raise ConfigError(
            f"{what}, {pattern[:80]!r}, is not a valid regular expression: {error}; correct it"
        ) from error


class Choice(Grader):
    """Compares letters. Rows have "B", or 1 (counted from 0).

    The answer's letter is all of its text, or follows the last "answer is", or is the last capital that stands alone.
    """

    def gold(self, value: object, where: str) -> str:
        if type(value) is int and 0 <= value < 26:
            return chr(ord("A") + value)
        letter = str(value).strip().strip("().").upper()
        if len(letter) != 1 or not "A" <= letter <= "Z":
            raise ConfigError(
                f"the answer of {where}, {str(value)[:50]!r}, is neither a letter nor an index from 0; correct it"
            )
        return letter

    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        candidate = chosen_letter(extract("boxed", answer) or without_emphasis(answer))
        return (0.0, "no letter in the answer") if candidate is None else verdict(candidate == gold, gold)


def chosen_letter(answer: str) -> str | None:
    if only := _ONLY_LETTER.fullmatch(answer):
        return only[1].upper()
    if stated := _STATED_CHOICE.findall(answer):
        return "".join(stated[-1]).upper()
    alone = _LONE_LETTER.findall(answer)
    return alone[-1] if alone else None


class F1(Grader):
    """Pays the overlap of words, as SQuAD's evaluation does (Rajpurkar et al. 2016)."""

    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        wanted = _words(gold)
        if not wanted:  # the reference is an article or a sign
            return verdict(answer.strip().lower() == gold.lower(), gold)
        given = _words(answer)
        score = 2 * (wanted & given).total() / (wanted.total() + given.total())
        return score, verdict(score == 1.0, gold)[1]


def _words(answer: str) -> Counter[str]:
    bare = unicodedata.normalize("NFC", answer).lower().translate(_PUNCTUATION)
    return Counter(word for word in _HAN_AND_KANA.sub(r" \1 ", bare).split() if word not in ("a", "an", "the"))
