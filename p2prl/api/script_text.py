"""Finds the source text of a running script's or notebook's functions, classes and assignments."""

import ast
import contextlib
import copy
import inspect
import linecache
import re
import sys
import traceback
import warnings
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType
from typing import Any

from p2prl.api.code_use import CONSTRUCTORS, FUNCTIONS, CodeUse, changes, lasting_changes, root, sets_other_key, word

Scope = Mapping[str, Any]
Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda


def definition(value: Any) -> str | None:
    """Return a function or class as it was written, with its decorators."""
    with contextlib.suppress(OSError, TypeError, SyntaxError):
        source = _dedent_code(inspect.getsource(value)).strip()
        ast.parse(source)
        return source
    if not inspect.isclass(value) or value.__module__ not in sys.modules:
        return None
    # `inspect` can't find the classes of a notebook. The last cell with its methods counts.
    nodes = (node for tree in _trees(vars(sys.modules[value.__module__])) for node in ast.walk(tree))
    classes = [node for node in nodes if isinstance(node, ast.ClassDef) and node.name == value.__name__]
    classes.sort(key=lambda node: -len(methods_from_elsewhere(value, node)))
    return ast.unparse(classes[-1]) if classes else None


def methods_of(kind: type) -> dict[str, FunctionType]:
    functions = {key: getattr(each, "__func__", each) for key, each in vars(kind).items()}
    return {key: each for key, each in functions.items() if isinstance(each, FunctionType)}


def methods_from_elsewhere(kind: type, text: ast.AST) -> list[str]:
    """Return the methods that the class's script has, but not in this text: it was edited, or they were assigned later."""
    written = set(map(ast.dump, ast.walk(text)))
    inner = {key: inspect.unwrap(each) for key, each in methods_of(kind).items()}
    own = {
        key: each for key, each in inner.items() if getattr(each, "__globals__", {}).get("__name__") == kind.__module__
    }
    return [
        key for key, each in own.items() if (node := function_node(each.__code__)) and ast.dump(node) not in written
    ]


def _dedent_code(text: str) -> str:
    """Unlike `textwrap.dedent`, this leaves strings of several lines as they are, such as a judge's prompt."""
    if not (indent := text.removesuffix(text.lstrip())):
        return text
    strings = (node for node in ast.walk(_parse(f"if 1:\n{text}")) if isinstance(node, ast.Constant | ast.JoinedStr))
    inside = {number for node in strings for number in range(node.lineno, node.end_lineno or 0)}
    lines = enumerate(text.split("\n"), 1)
    return "\n".join(line if number in inside else line.removeprefix(indent) for number, line in lines)


def function_node(code: CodeType) -> Function | None:
    """Return the syntax of the very function that `code` was compiled from, also among several lambdas on a line."""
    tree = _parse("".join(linecache.getlines(code.co_filename)))
    spans = [(line, column) for line, _, column, end in code.co_positions() if line and column is not None and end]
    found = None
    for node in ast.walk(tree):  # outer nodes come first
        if isinstance(node, ast.Lambda) and code.co_name == "<lambda>" and node.lineno == code.co_firstlineno:
            start = node.body.lineno, node.body.col_offset
            end = node.body.end_lineno or 0, node.body.end_col_offset or 0
            found = node if all(start <= span < end for span in spans) else found
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == code.co_name:
            found = node if (*node.decorator_list, node)[0].lineno == code.co_firstlineno else found
    return found


def assignment(name: str, scope: Scope) -> str | None:
    """Return the one top-level statement that makes a name. In a notebook, the cell that ran last counts."""
    statements: list[ast.stmt] = []
    for tree in _trees(scope):
        statements = [node for node in tree.body if _assigns(node, name)] or statements
    return ast.unparse(statements[0]) if len(statements) == 1 else None


def construction(class_name: str, scope: Scope) -> str | None:
    """Return the call of a class, if the script has only one."""
    calls: list[ast.Call] = []
    for tree in _trees(scope):
        nodes = (node for node in ast.walk(tree) if isinstance(node, ast.Call))
        calls = [node for node in nodes if ast.unparse(node.func).rpartition(".")[2] == class_name] or calls
    return ast.unparse(calls[0]) if len(calls) == 1 else None


def history(name: str, scope: Scope, code: CodeUse) -> tuple[list[str], str]:
    """Return the statements that changed a global after its `assignment`, and a line that keeps them from being repeated."""
    body = _statements_so_far(scope)
    start = max((index for index, node in enumerate(body) if _assigns(node, name)), default=None)
    if start is None:
        return [], assignment(name, scope) or name
    changed = _changed_by(body, code)
    steps = [start]
    aliases: set[str] = set()  # of it or of its parts
    for index, node in enumerate(body[start + 1 :], start + 1):
        if name in changed[index] or any(not _assigns(node, each) for each in aliases & changed[index]):
            steps.append(index)
        elif isinstance(node, ast.Assign) and (
            root(node.value) == name or ast.unparse(node.value) == f"{name}.cursor()"
        ):
            aliases |= {each for each in changed[index] if _assigns(node, each)}
    obstacles = [body[index] for index in steps[1:] if not _is_repeatable(body[index], name)]
    for step in steps:  # its inputs are written as they are now
        read = {
            ast.unparse(node) for node in ast.walk(body[step]) if isinstance(node, ast.Attribute) and root(node) != name
        }
        obstacles += [node for node in body[step + 1 :] if read.intersection(map(ast.unparse, changes(node)))]
        for used in sorted({node.id for node in ast.walk(body[step]) if isinstance(node, ast.Name)} - {name}):
            if isinstance(scope.get(used), str | int | float | tuple | list | dict | set):
                before = [ast.dump(body[index]) for index in range(step + 1) if used in changed[index]]
                after = [body[index] for index in range(step + 1, len(body)) if used in changed[index]]
                after = [node for node in after if not sets_other_key(node, used, body[step])]
                obstacles += [node for node in after[-1:] if [ast.dump(node)] != before[-1:]]
    later = [ast.unparse(body[index]) for index in steps[1:]]
    return later, ast.unparse(obstacles[0]).partition("\n")[0][:100] if obstacles else ""


def is_changed_after_construction(class_name: str, scope: Scope, code: CodeUse) -> bool:
    """Whether the script, also inside a function, changes a variable to which it assigns a new object of this class."""
    body = _statements_so_far(scope)
    simple = [
        node for each in body for node in ast.walk(each) if isinstance(node, ast.Assign | ast.AugAssign | ast.Expr)
    ]
    made = [node for node in simple if isinstance(node.value, ast.Call) and word(node.value.func) == class_name]
    names = {word(target) for node in made for target in changes(node)}
    if any(history(name, scope, code)[1] for name in names if assignment(name, scope)):
        return True
    placeholders = {f"{name} = None" for name in names}
    others = [node for node in simple if node not in made and ast.unparse(node) not in placeholders]
    return any(names & each for each in _changed_by([*body, *others], code)[len(body) :])


def _is_repeatable(node: ast.stmt, name: str) -> bool:
    """Whether a statement is like `name.a = 1` or `name.add(1)`, also under a condition."""
    if isinstance(node, ast.If):
        return all(
            _is_repeatable(each, name) or ast.unparse(each).startswith("print(") for each in (*node.body, *node.orelse)
        )
    if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
        return root(node.value.func) == name and word(node.value.func) != "train"
    return isinstance(node, ast.Assign) and all(root(target) == name for target in node.targets)


def _changed_by(body: list[ast.stmt], code: CodeUse) -> list[set[str]]:
    """Return the variables that each statement changes, itself or through the script's functions."""
    functions = {node.name: node for each in body for node in ast.walk(each) if isinstance(node, FUNCTIONS)}
    copied = {node.name for node in code.functions if isinstance(node, FUNCTIONS)}
    effects: dict[str, set[str]] = {}

    def effect(name: str) -> set[str]:
        if name not in effects:
            effects[name] = set()  # it may call itself
            targets = [each for each in lasting_changes(functions[name]) if not code.is_counter(word(each))]
            # A reward that loads its model at the first call does so on a learner too.
            effects[name] = {root(each) for each in targets if name not in copied or not isinstance(each, ast.Name)}
            effects[name] |= through_calls(functions[name])
        return effects[name]

    def through_calls(tree: ast.AST) -> set[str]:
        found = set()
        for call in ast.walk(tree):
            if isinstance(call, ast.Call) and (name := word(call.func)) in functions:
                parameters = {each.arg for each in ast.walk(functions[name].args) if isinstance(each, ast.arg)}
                given = [call.func.value] if isinstance(call.func, ast.Attribute) else []
                bound = dict(zip((each.arg for each in functions[name].args.args), given + call.args, strict=False))
                bound |= {str(each.arg): each.value for each in call.keywords}
                found |= (effect(name) - parameters) | {root(bound[each]) for each in effect(name) & bound.keys()}
        return found

    return [
        set() if isinstance(node, FUNCTIONS | ast.ClassDef) else {*map(root, changes(node)), *through_calls(node)}
        for node in body
    ]


def first_value(name: str, value: Any, scope: Scope) -> Any:
    """Return the constant or empty container with which the script begins a variable or attribute; otherwise `value`."""
    stated = [text for tree in _trees(scope) if (text := stated_value(name, tree))]
    for text in reversed(stated):
        if re.fullmatch(r"(collections\.)?(Counter\(\)|defaultdict\(\w+\)|deque\((maxlen=\w+)?\))", text) and hasattr(
            value, "clear"
        ):
            empty = copy.copy(value)
            empty.clear()
            return empty
        with contextlib.suppress(ValueError, TypeError):
            start = ast.literal_eval(text)
            if start is None or type(start) is type(value) or {type(start), type(value)} == {int, float}:
                return start
    return value


def is_set_up_in_steps(name: str, scope: Scope, code: CodeUse) -> bool:
    """Whether a container's `first_value` may lack something, as after `log = {}` and `log["calls"] = 0`."""

    def statements(trees: Iterable[ast.AST]) -> set[str]:
        nodes = (
            node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Assign | ast.AnnAssign | ast.Expr)
        )
        return {ast.unparse(node) for node in nodes if name in map(word, changes(node))}

    in_calls = statements(each for each in code.functions if getattr(each, "name", "") not in CONSTRUCTORS)
    return len(statements(_trees(scope)) - in_calls) > 1


def stated_value(name: str, tree: ast.AST) -> str | None:
    """Return the right side of the outermost assignment to a variable or attribute."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign(targets=[target], value=value) | ast.AnnAssign(target=target, value=ast.expr() as value):
                if not isinstance(target, ast.Subscript) and word(target) == name:
                    return ast.unparse(value)
    return None


def _statements_so_far(scope: Scope) -> list[ast.stmt]:
    """Return the top-level statements, without those below the line that is running."""
    bodies = [tree.body for tree in _trees(scope)]
    for frame, line in traceback.walk_stack(None):
        if bodies and frame.f_code.co_name == "<module>" and frame.f_globals.get("__name__") == scope.get("__name__"):
            if frame.f_globals.get("__file__") == scope.get("__file__"):
                bodies[-1] = [node for node in bodies[-1] if node.lineno <= line]
            break
    return [node for body in bodies for node in body]


def _trees(scope: Scope) -> Iterator[ast.Module]:
    """Yield a script, or a notebook's cells: from IPython's list `In`, or else from `linecache`."""
    if scope.get("__file__"):
        texts = ["".join(linecache.getlines(scope["__file__"]))]
    else:
        cells = [entry for entry in list(linecache.cache.values()) if len(entry) == 4 and entry[1] is None]
        texts = scope.get("In") or ["".join(entry[2]) for entry in cells]
    return map(_parse, texts)


def _parse(text: str) -> ast.Module:
    try:
        with warnings.catch_warnings(action="ignore"):
            return ast.parse(text)
    except SyntaxError:  # a cell that did not run
        return ast.parse("")


def _assigns(node: ast.stmt, name: str) -> bool:
    targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
    names = (each for target in targets for each in (target.elts if isinstance(target, ast.Tuple) else [target]))
    return any(isinstance(each, ast.Name) and each.id == name for each in names)
