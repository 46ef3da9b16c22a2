"""Word problems for a calculator: the model writes a call such as calc(12*4), and only its value is checked."""

import ast
import operator
import re
from collections import Counter

OPERATORS = {ast.Add: operator.add, ast.Sub: operator.sub, ast.Mult: operator.mul, ast.Div: operator.truediv}


def right_value(completions, question, answer, **columns):
    texts = [each if isinstance(each, str) else each[-1]["content"] for each in completions]
    return [float(_is_right(*row)) for row in zip(texts, question, answer, strict=True)]


def _is_right(text: str, question: str, answer: str) -> bool:
    """Each number must be one of the question's, so guessing the result earns nothing."""
    if not (call := re.fullmatch(r"calc\(([-+*/(). \d]+)\)", text.strip())):
        return False
    try:
        tree = ast.parse(call[1].strip(), mode="eval").body
        used = Counter(map(float, re.findall(r"[\d.]+", call[1])))
        given = Counter(map(float, re.findall(r"\d+(?:\.\d+)?", question)))
        return isinstance(tree, ast.BinOp) and used <= given and abs(_value(tree) - float(answer)) < 1e-4
    except SyntaxError, ValueError, KeyError, ZeroDivisionError:
        return False


def _value(node: ast.expr) -> float:
    if isinstance(node, ast.BinOp):
        return OPERATORS[type(node.op)](_value(node.left), _value(node.right))
    return float(ast.unparse(node))
