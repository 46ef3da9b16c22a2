"""Read numbers as people write them: 4,300 and 4{,}300, 12 000, .25, 3,5, 5/8, \\frac{1}{2}, 1 1/2, -$8. Pure.

Peers recompute rewards, so all members of a swarm must follow the same rules.
"""

import re
from fractions import Fraction

_SPACING = re.compile(r"(?<=[0-9])(?:\\[,;! ]|[\u00a0\u202f\u2009'\u2019])(?=[0-9]{3})")
_PLAIN = (
    r"(?:[1-9][0-9]{0,2}(?:(?:,[0-9]{3})+|(?: [0-9]{3})+)(?![0-9])(?:\.[0-9]+)?"  # with thousands separators
    r"|(?<![0-9],)[0-9]+,[0-9]+(?![0-9]|[,.][0-9])"  # with a decimal comma, and not in a list
    r"|[0-9]+(?:\.[0-9]+)?|(?<![\w.])\.[0-9]+)"
)
# A sign and a currency symbol; the whole part of a mixed number; then \frac{above}{below}, the short form \frac12
# (`digits`), or a plain value with an exponent or a divisor.
_NUMBER = re.compile(
    r"(?P<sign>(?<![\w)\]}.%-])[-+]?)?(?:\\?[$€£¥] ?(?P<late_sign>-)?)?"
    r"(?:(?P<whole>[0-9]+) ?(?=\\[dt]?frac)|(?P<mixed>[0-9]+) (?=[0-9]{1,2}/[0-9]))?"
    rf"(?:\\[dt]?frac\s*(?:\{{\s*(?P<above>-?{_PLAIN})\s*\}}\s*\{{\s*(?P<below>{_PLAIN})\s*\}}|(?P<digits>[0-9]{{2}}))"
    rf"|(?P<value>{_PLAIN})(?:[eE](?P<exponent>[-+]?[0-9]{{1,3}})(?![0-9])| ?/ ?(?P<divisor>{_PLAIN}))?)"
)
_UNIT_POWER = re.compile(r"(?<=[A-Za-z}])\^(?:\{-?[0-9]\}|-?[0-9])")  # m^2
_EXPRESSION_BEFORE = re.compile(r"(?:sqrt|√|\^|\\log|\\ln)[\s{(\[-]*\Z|\}\{\Z")
_EXPRESSION_AFTER = re.compile(r" ?(?:\\pi|π|\\sqrt|√|\^(?!\{?\\circ))")
_DECORATION = re.compile(r"[\s$%.]*")
# East Asian keyboards type full-width forms. Their comma is left alone, since it separates clauses without a space.
_FULL_WIDTH = {ord(character) + 0xFEE0: character for character in "0123456789.+-/%"}
MAX_NUMBER_CHARACTERS = 100


def _normalised(text: str) -> str:
    text = text.translate(_FULL_WIDTH).replace("\u2212", "-").replace("{,}", ",").replace(",\\!", ",")
    return _UNIT_POWER.sub("", _SPACING.sub(" ", text))


def last_number(text: str) -> Fraction | None:
    """Return the text's last number; None if there is none, or it is a part of something else, as in 3\\sqrt{2}."""
    text = _normalised(text)
    matches = list(_NUMBER.finditer(text))
    return _value(matches[-1], text) if matches else None


def only_number(text: str) -> Fraction | None:
    """Return the number of a text that has exactly one, like "12 m^2"."""
    text = _normalised(text)
    matches = list(_NUMBER.finditer(text))
    return _value(matches[0], text) if len(matches) == 1 else None


def is_number(text: str) -> bool:
    """Whether the text is a number and nothing else, but for a currency or percent sign."""
    if text.isascii() and text.isdecimal():
        return len(text) <= MAX_NUMBER_CHARACTERS
    return only_number(text) is not None and bool(_DECORATION.fullmatch(_NUMBER.sub("", _normalised(text))))


def _value(match: re.Match[str], text: str) -> Fraction | None:
    before = text[max(0, match.start() - 12) : match.start()]
    in_expression = _EXPRESSION_BEFORE.search(before) or _EXPRESSION_AFTER.match(text, match.end())
    if in_expression or len(match[0]) > MAX_NUMBER_CHARACTERS:
        return None
    digits = match["digits"] or ("", "")
    divisor = _plain(match["below"] or match["divisor"] or digits[1] or "1")
    if not divisor:
        return None
    value = (
        _plain(match["above"] or match["value"] or digits[0]) / divisor * Fraction(10) ** int(match["exponent"] or 0)
    )
    value += int(match["whole"] or match["mixed"] or 0)
    return -value if "-" in (match["sign"], match["late_sign"]) else value


def _plain(text: str) -> Fraction:
    has_thousands = re.fullmatch(r"-?[1-9][0-9]{0,2}(,[0-9]{3})+(\.[0-9]+)?", text)
    return Fraction(text.replace(" ", "").replace(",", "" if has_thousands else "."))
