"""How many turns the loops in an agent's source may ask for. The code is read, never run. Pure."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

_Loop = ast.For | ast.AsyncFor | ast.While
_Definition = ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef
# A call with one of these names in it asks the model.
_ASKING = frozenset({"model", "llm", "completions", "invoke", "ainvoke"})


class Loops(NamedTuple):
    """`rounds` is the highest count of a loop that asks the model, or 0. `has_open`: the source shows none for one."""

    rounds: int = 0
    has_open: bool = False


def loops_of(trees: Iterable[ast.Module], agent: str) -> Loops:
    """Only the definitions that the function `agent` leads to by name are read."""
    definitions = _definitions(trees)
    reached = _reached(definitions, agent)
    asking = set(_ASKING)
    while more := {name for name in reached - asking if any(_asks(each, asking) for each in definitions[name])}:
        asking |= more
    nodes = (node for name in reached for each in definitions[name] for node in ast.walk(each))
    counts = {
        node: _count(node, definitions)
        for node in nodes
        if isinstance(node, _Loop) and any(_asks(each, asking) for each in _repeated(node))
    }

    def rounds(loop: _Loop) -> int:
        inner = (
            rounds(node) for each in loop.body for node in ast.walk(each) if node in counts and isinstance(node, _Loop)
        )
        return (counts[loop] or 1) * max(inner, default=1)

    return Loops(rounds=max(map(rounds, counts), default=0), has_open=None in counts.values())


def _definitions(trees: Iterable[ast.Module]) -> dict[str, list[ast.AST]]:
    """Return the functions, the classes, the modules' variables and the parameters' defaults by their bare names."""
    found: dict[str, list[ast.AST]] = defaultdict(list)
    for tree in trees:
        for node in ast.walk(tree):
            if isinstance(node, _Definition):
                found[node.name].append(node)
            elif isinstance(node, ast.arguments):
                for parameter, default in zip(reversed(node.args), reversed(node.defaults), strict=False):
                    found[parameter.arg].append(default)
        for node in tree.body:
            if isinstance(node, ast.Assign | ast.AnnAssign) and node.value:
                targets = node.targets if isinstance(node, ast.Assign) else [node.target]
                found[ast.unparse(targets[0])].append(node.value)
    return dict(found)


def _reached(definitions: Mapping[str, list[ast.AST]], start: str) -> set[str]:
    reached: set[str] = set()
    names = {start}
    while new := (names & definitions.keys()) - reached:
        reached |= new
        names = {name for each in new for node in definitions[each] for name in _names(node)}
    return reached


def _names(node: ast.AST) -> Iterator[str]:
    for each in ast.walk(node):
        if isinstance(each, ast.Name):
            yield each.id
        elif isinstance(each, ast.Attribute):
            yield each.attr


def _asks(node: ast.AST, asking: set[str]) -> bool:
    return any(isinstance(each, ast.Call) and not asking.isdisjoint(_names(each)) for each in ast.walk(node))


def _repeated(loop: _Loop) -> list[ast.AST]:
    return [loop.test, *loop.body] if isinstance(loop, ast.While) else [*loop.body]


def _count(loop: _Loop, definitions: Mapping[str, list[ast.AST]]) -> int | None:
    """Return how often a loop over a literal or a range of constants runs, and None for any other."""

    def resolved(node: ast.AST) -> ast.AST:
        values = definitions.get(node.id, []) if isinstance(node, ast.Name) else []
        return values[0] if len(values) == 1 else node

    if isinstance(loop, ast.While):
        return None
    items = resolved(loop.iter)
    if isinstance(items, ast.Tuple | ast.List):
        return len(items.elts)
    if not (isinstance(items, ast.Call) and ast.unparse(items.func) == "range"):
        return None
    try:
        return len(range(*(ast.literal_eval(ast.unparse(resolved(each))) for each in items.args)))
    except ValueError, TypeError, SyntaxError, OverflowError:
        return None
