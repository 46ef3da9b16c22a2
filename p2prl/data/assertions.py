"""Read tests that are written as Python, as in HumanEval and MBPP, into a reference for the grader `python_tests`. Pure.

An `assert f(x) == VALUE` that always runs becomes a report of `f(x)`. VALUE then stays outside the sandbox, where no program
can read it or claim to equal it. Other assertions run inside.
"""

import ast
import warnings
from collections.abc import Mapping
from typing import Any

from p2prl.data.chats import from_json
from p2prl.data.prompt_template import lookup
from p2prl.errors import ConfigError

ENTRY_POINT = "entry_point"
BEFORE_TESTS = ("test_imports", "test_setup_code")


def source_of_tests(value: Any) -> str:
    """Return the text of Python tests, given whole or as a list of statements; "" for anything else."""
    text = _joined(value)
    tree = _parse(text) if "assert" in text else None
    return text if tree and any(isinstance(node, ast.Assert) for node in ast.walk(tree)) else ""


def first_assertion(value: Any) -> str:
    nodes = ast.walk(_parse(_joined(value)) or ast.Pass())
    return next((ast.unparse(node) for node in nodes if isinstance(node, ast.Assert)), "")


def read_assertions(source: str, columns: Mapping[str, Any], where: str) -> dict[str, Any]:
    """Return the fields of `graders.code.Assertions`."""
    tree = _parse("\n".join([*(_joined(lookup(columns, name)) for name in BEFORE_TESTS), source]))
    entry_point = _joined(lookup(columns, ENTRY_POINT))
    if tree is None or _parse(f"f({entry_point})") is None:
        raise ConfigError(f"the tests' setup or entry point in {where} is not valid Python; correct it")
    names = {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}
    expected = _take_expected(tree.body)
    for node in list(tree.body):
        if (
            not isinstance(node, ast.FunctionDef | ast.ClassDef)
            or node.name in names
            or not source_of_tests(ast.unparse(node))
        ):
            continue
        if isinstance(node, ast.ClassDef) or len(node.args.args) > bool(entry_point):
            raise ConfigError(
                f"nothing calls {node.name} in the tests of {where}. Call it there, or name the function that it checks "
                f"in a column {ENTRY_POINT!r}"
            )
        expected += _take_expected(node.body)
        tree.body += ast.parse(f"{node.name}({entry_point if node.args.args else ''})").body
    for node in ast.walk(tree):
        if isinstance(node, ast.Compare):
            node.left, *node.comparators = (_call("_honest", each) for each in (node.left, *node.comparators))
    prompt = _joined(lookup(columns, "prompt"))
    is_begun = bool(entry_point) and "def " in prompt and _parse(prompt) is not None
    return {"start": prompt if is_begun else "", "tests": ast.unparse(tree), "expected": expected}


def _take_expected(statements: list[ast.stmt]) -> list[str]:
    """Replace each comparison with a literal by a report of the other side, and return the literals."""
    expected = []
    for place, statement in enumerate(statements):
        match statement:
            case ast.Assert(test=ast.Compare(left=left, ops=[ast.Eq()], comparators=[right])) if _is_literal(right):
                statements[place] = ast.Expr(_call("_report", left))
                expected.append(ast.unparse(right))
    return expected


def _call(name: str, argument: ast.expr) -> ast.expr:
    return ast.Call(ast.Name(name), [argument], [])


def _is_literal(node: ast.expr) -> bool:
    try:
        ast.literal_eval(node)
    except ValueError, TypeError:
        return False
    return True


def _joined(value: Any) -> str:
    value = from_json(value)
    lines = value if isinstance(value, list) else [value]
    return "\n".join(lines) if all(isinstance(line, str) for line in lines) else ""


def _parse(text: str) -> ast.Module | None:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(text)
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return None
