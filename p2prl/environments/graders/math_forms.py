"""Compare how far two sympy expressions of equal value are simplified.

So sqrt(63) is not 3 sqrt(7), and a product of brackets is not its expansion.

The order of terms and factors does not matter, nor how a single number is written: 3/4, 0.75. A sum of numbers is no
single number. Pure.
"""

import math
import re
from fractions import Fraction
from typing import Any

_FRACTION = re.compile(r"frac\s*\{\s*-?([0-9]{1,50})\s*\}\s*\{\s*-?([0-9]{1,50})\s*\}")
_UNORDERED = ("Add", "Mul", "FiniteSet", "Equality", "Unequality", "Union", "And", "Or")
Form = Fraction | str | tuple[Any, ...]


def is_reduced(text: str) -> bool:
    """Whether all fractions of whole numbers in a LaTeX text are in lowest terms. The parser reduces them itself."""
    return all(math.gcd(int(numerator), int(denominator)) == 1 for numerator, denominator in _FRACTION.findall(text))


def has_form(reference: Any, candidate: Any) -> bool:
    """Whether `candidate` is simplified as far as `reference`."""
    wanted = form_of(reference)
    form = form_of(candidate)
    return form == wanted or (isinstance(form, Fraction) and isinstance(wanted, Fraction))


def form_of(expression: Any) -> Form:
    """Return a single number, a name, or a kind of expression with the forms of its parts."""
    kind = type(expression).__name__
    parts = getattr(expression, "args", ())
    if kind == "FiniteSet":  # "x = 1 or x = 2" is the set of 1 and 2
        parts = [
            part.args[1] if type(part).__name__ == "Equality" and part.args[0].is_Symbol else part for part in parts
        ]
    forms = [form_of(part) for part in parts]
    if not forms:
        return _number(expression)
    if kind == "UnevaluatedExpr":  # math-verify puts the 1/100 of a percentage into one
        return forms[0]
    if kind == "Pow" and forms[1] == -1 and isinstance(forms[0], Fraction) and forms[0]:
        return 1 / forms[0]
    if kind in ("Add", "Mul"):  # flatten nested sums and products
        forms = [
            inner for form in forms for inner in (form[1:] if isinstance(form, tuple) and form[0] == kind else [form])
        ]
    if kind == "Mul":
        forms = _one_number(forms)
    if len(forms) == 1 and kind in ("Add", "Mul"):
        return forms[0]
    return (kind, *(sorted(forms, key=repr) if kind in _UNORDERED else forms))


def _number(leaf: Any) -> Form:
    try:
        return Fraction(str(leaf))
    except ValueError, ZeroDivisionError:
        return str(leaf)


def _one_number(factors: list[Form]) -> list[Form]:
    """Multiply signs, a whole number and a unit fraction, as in -3/4 or 3x/4. Other products are still to be simplified."""
    numbers = [factor for factor in factors if isinstance(factor, Fraction)]
    numerators = [abs(number.numerator) for number in numbers if abs(number.numerator) != 1]
    denominators = [number.denominator for number in numbers if number.denominator != 1]
    if (
        len(numerators) > 1
        or len(denominators) > 1
        or (math.gcd(*numerators, *denominators) != 1 and numerators and denominators)
    ):
        return factors
    rest: list[Form] = [factor for factor in factors if not isinstance(factor, Fraction)]
    product = math.prod(numbers, start=Fraction(1))
    return rest if product == 1 and rest else [product, *rest]
