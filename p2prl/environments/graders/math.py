"""Grade by mathematical equivalence, with the package math-verify.

With `same_form`, an answer must also be simplified as far as the reference. With `no_copy`, a copy of most of the prompt
earns nothing, and where the prompt has an expression equal to the reference, notation counts: a fraction is then no
decimal. Without these options, a copy of the question earns 1 in tasks like "simplify", "expand" and "compute". `recipe new`
sets both.

math-verify's own time limits are off, because they use the same alarm as `LimitGuard`, which limits this code instead. Only
the last `MAX_CHARACTERS` of an answer are read.
"""

import logging
import re
from typing import Any, NamedTuple

from p2prl.environments.graders.math_forms import has_form, is_reduced
from p2prl.environments.graders.text import MAX_CHARACTERS, Grader, without_emphasis
from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command

# Sympy evaluates powers and factorials in C, where no alarm interrupts it. A case that these patterns miss kills the
# process.
_HUGE = (
    re.compile(r"[0-9]{51}"),
    re.compile(r"(?:\*\*|\^)[\s{(\\a-z]*-?[0-9]{4}"),  # an exponent of four digits
    re.compile(r"(?:\*\*|\^)[\s{(]*[0-9.a-z]*[\s})]*(?:\*\*|\^)"),  # a power in an exponent
    re.compile(r"[0-9]{4}[\s})]*!|![\s})]*!"),
)
_EXPRESSION = re.compile(r"\$+([^$]+)\$+|\\[(\[](.+?)\\[)\]]|(-?[0-9.]*[0-9](?: ?[/:] ?[0-9.]*[0-9]| ?%)?)", re.DOTALL)
_DIVISION = re.compile(r"frac|\\div|\\over\b|[/:÷]")
_MATH_MODE = re.compile(r"\$[^$]+\$|\\[(\[]|\\boxed")
_TEXT_COMMAND = re.compile(r"\\(?:text|mathrm|mbox|begin|end)[a-z]*\{[^{}]*\}|\\[A-Za-z]+")
_WORD = re.compile(r"\b(?!(?:sqrt|sin|cos|tan|log|exp)\b)[A-Za-z]{3,}|\b(?:is|so|it|be|of|to|we)\b", re.IGNORECASE)
_BARE_LATEX = re.compile(r"(?<!\S)(\S*\\[A-Za-z]+(?:\S*[^\s.,;:!?])?)")
_EXCLAMATION = re.compile(r"!+(?=\s|\Z)")


class Gold(NamedTuple):
    """A parsed reference answer."""

    text: str
    parsed: Any
    prompt: str = ""  # only with `no_copy`


class MathGrader(Grader):
    package = "math-verify"

    def __init__(self, same_form: bool = False, no_copy: bool = False) -> None:
        self._same_form = same_form
        self._no_copy = no_copy
        try:
            import math_verify
        except ImportError as error:
            raise ConfigError(
                f"the grader math needs the package math-verify; install it with: {install_command('tasks')}"
            ) from error
        self._parse = math_verify.parse
        self._verify = math_verify.verify
        # It warns that its time limits are off, and about each answer that it can't read.
        logging.getLogger("math_verify").setLevel(logging.CRITICAL)

    def gold(self, value: object, where: str) -> Gold:
        text = str(value).strip()
        if _too_large(text):
            raise ConfigError(f"the answer of {where}, {text[:50]!r}, is too large to work out; correct it")
        parsed = self._parse(_in_math_mode(text), parsing_timeout=0)
        if not parsed:
            raise ConfigError(f"the answer of {where}, {text[:50]!r}, is not a mathematical expression; correct it")
        return Gold(text, parsed)

    def for_prompt(self, gold: Gold, prompt: str) -> Gold:
        return gold._replace(prompt=prompt) if self._no_copy else gold

    def grade(self, gold: Gold, answer: str) -> tuple[float, str]:
        text, parsed, prompt = gold
        marked = _as_latex(without_emphasis(answer[-MAX_CHARACTERS:]).strip())
        tail = marked[-MAX_CHARACTERS:]
        if is_copy(answer, prompt) or is_copy(marked, prompt):
            return 0.0, "a copy of the prompt"
        if _too_large(tail):
            return 0.0, "a number, power or factorial too large to work out"
        candidate = self._parse(tail, parsing_timeout=0)
        if not candidate:
            return 0.0, "no mathematics in the answer"
        if not self._same(parsed, candidate):
            return 0.0, f"expected {text}"[:200]
        if self._same_form and not self._is_simplified(parsed, candidate):
            return 0.0, f"worth the same, but not worked out: expected {text}"[:200]
        # A parse result's last item is its source text. Without `no_copy` the prompt is "", and this never applies.
        if _notation(str(candidate[-1])) != _notation(str(parsed[-1])) and self._appears_in(prompt, parsed):
            return 0.0, f"worth the same, as the prompt is: expected {text}"[:200]
        return 1.0, "right"

    def _same(self, expected: Any, candidate: Any) -> bool:
        return self._verify(expected, candidate, timeout_seconds=0)

    def _appears_in(self, prompt: str, expected: list[Any]) -> bool:
        """Whether an expression near the end of the prompt equals the reference."""
        texts = {"".join(groups) for groups in _EXPRESSION.findall(prompt[-MAX_CHARACTERS:])}
        parsed = (self._parse(f"${text}$", parsing_timeout=0) for text in sorted(texts) if not _too_large(text))
        return any(self._same(expected, expression) for expression in parsed)

    def _is_simplified(self, expected: list[Any], candidate: list[Any]) -> bool:
        """Whether the candidate is as simplified as the reference. Each list has expressions, then their source text."""
        if expected[-1] == candidate[-1]:
            return True
        pairs = [(self._result(one), self._result(other)) for one in expected[:-1] for other in candidate[:-1]]
        return is_reduced(str(candidate[-1])) and any(has_form(one, other) for one, other in pairs)

    def _result(self, expression: Any) -> Any:
        """Return b of an equation a = b if a is a name, or always equals b. "3x = 6" has no result, though x is 2."""
        while type(expression).__name__ == "And":
            expression = expression.args[-1]
        if type(expression).__name__ != "Equality":
            return expression
        left, right = expression.args
        return right if left.is_Symbol or self._same(left, right) else expression

    def reference(self, gold: Gold) -> str:
        return gold.text


def _as_latex(answer: str) -> str:
    """Mark the mathematics, since math-verify reads only plain arithmetic outside $...$."""
    is_prose = bool(_WORD.search(_TEXT_COMMAND.sub("", answer))) or "\n" in answer
    if is_prose:
        answer = _EXCLAMATION.sub(".", answer)  # "It is 1500!" is no factorial
    if _MATH_MODE.search(answer):
        return answer
    return _BARE_LATEX.sub(r"$\1$", answer) if is_prose else f"${answer.removesuffix('.').lstrip('$')}$"


def is_copy(answer: str, prompt: str) -> bool:
    """Whether the answer is more than half of the prompt, word for word."""
    return 2 * len(answer.strip()) > len(prompt) > 0 and answer.strip() in prompt


def _in_math_mode(text: str) -> str:
    return text if "\\boxed" in text or "$" in text else f"${text}$"


def _notation(text: str) -> tuple[int, bool]:
    """Return how many divisions a result has, and whether it is a percentage."""
    result = text.rpartition("=")[2]
    return len(_DIVISION.findall(result)), "%" in result


def _too_large(text: str) -> bool:
    return any(pattern.search(text) for pattern in _HUGE)
