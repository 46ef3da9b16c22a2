"""Revision 2 of the graders, which new recipes name: it reads a completion as a careful person would.

Nodes check each other's rewards, so a correction is a new revision, and older recipes keep theirs. Unlike revision 1:

* Only the text after a model's reasoning counts, and unfinished reasoning earns nothing.
* Markdown emphasis is no part of an answer.
* `number` reads fractions, separators and signs (see `numbers`), and prefers what is boxed.
* `math` reads bare LaTeX as LaTeX.
* `exact` ignores Unicode normal forms, runs of spaces and a final full stop.
"""

import re
import unicodedata
from fractions import Fraction

from p2prl.data.extract import extract
from p2prl.data.numbers import last_number, only_number
from p2prl.environments.graders import math, text
from p2prl.environments.graders.code import PythonTests
from p2prl.errors import ConfigError

MAX_CHARACTERS = 4000  # at the end of a completion, which `number` and `math` read
_EMPHASIS = re.compile(r"(?<![\w)}*])(\*\*|__|\*|`)(?=[^\s*])([^\n]{1,300}?)(?<=\S)\1(?![\w(])")
_MATH_MODE = re.compile(r"\$[^$]+\$|\\[(\[]|\\boxed")
_TEXT_COMMAND = re.compile(r"\\(?:text|mathrm|mbox|begin|end)[a-z]*\{[^{}]*\}|\\[A-Za-z]+")
_WORD = re.compile(r"\b(?!(?:sqrt|sin|cos|tan|log|exp)\b)[A-Za-z]{3,}|\b(?:is|so|it|be|of|to|we)\b", re.IGNORECASE)
_BARE_LATEX = re.compile(r"(?<!\S)(\S*\\[A-Za-z]+(?:\S*[^\s.,;:!?])?)")
_EXCLAMATION = re.compile(r"!+(?=\s|\Z)")


def without_emphasis(answer: str) -> str:
    return _EMPHASIS.sub(r"\2", answer)


class Exact(text.Exact):
    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        ignores_case = self._ignore_case or gold in ("true", "false")
        wanted = _comparable(gold, ignores_case)
        is_right = any(_comparable(variant, ignores_case) == wanted for variant in (answer, without_emphasis(answer)))
        return text.verdict(is_right, gold)


def _comparable(answer: str, ignores_case: bool) -> str:
    plain = " ".join(unicodedata.normalize("NFC", answer).split())
    plain = plain.removesuffix(".") or plain
    return plain.casefold() if ignores_case else plain


class Number(text.Grader):
    """Accepts a completion whose boxed or last number is the reference, within the relative `tolerance`."""

    def __init__(self, tolerance: float = 0.0) -> None:
        if not 0 <= tolerance < 1:
            raise ConfigError(f"tolerance = {tolerance} is not in 0 to 1; change it in the recipe")
        self._tolerance = Fraction(str(tolerance))

    def gold(self, value: object, where: str) -> tuple[Fraction, str]:
        number = only_number(str(value))
        if number is None:
            raise ConfigError(f"the answer of {where}, {str(value)[:50]!r}, is not one number; correct it")
        return number, str(value)

    def grade(self, gold: tuple[Fraction, str], answer: str) -> tuple[float, str]:
        number, written = gold
        end = answer[-MAX_CHARACTERS:]
        candidate = last_number(extract("boxed", end) or without_emphasis(end))
        if candidate is None:
            return 0.0, "no plain number in the answer"
        return text.verdict(abs(candidate - number) <= self._tolerance * abs(number), written)

    def reference(self, gold: tuple[Fraction, str]) -> str:
        return gold[1]


class Choice(text.Choice):
    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        return super().grade(gold, extract("boxed", answer) or without_emphasis(answer))


class Math(math.MathGrader):
    def grade(self, gold: math.Gold, answer: str) -> tuple[float, str]:
        if math.is_copy(answer, gold.prompt):
            return 0.0, "a copy of the prompt"
        return super().grade(gold, _as_latex(without_emphasis(answer[-MAX_CHARACTERS:]).strip()))

    def reference(self, gold: math.Gold) -> str:
        return gold.text


def _as_latex(answer: str) -> str:
    """Mark the mathematics, since math-verify reads only plain arithmetic outside $...$."""
    is_prose = bool(_WORD.search(_TEXT_COMMAND.sub("", answer))) or "\n" in answer
    if is_prose:
        answer = _EXCLAMATION.sub(".", answer)  # "It is 1500!" is no factorial
    if _MATH_MODE.search(answer):
        return answer
    return _BARE_LATEX.sub(r"$\1$", answer) if is_prose else f"${answer.removesuffix('.').lstrip('$')}$"


GRADERS: dict[str, type[text.Grader]] = {
    "exact": Exact,
    "number": Number,
    "regex": text.Regex,
    "choice": Choice,
    "math": Math,
    "python_tests": PythonTests,
}
