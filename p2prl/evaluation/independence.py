"""Reads from the text of reward code whether it scores each completion by itself. Pure.

A recipe's id must not depend on whether its code may run, so this calls nothing. It knows the usual loops and
comprehensions, and takes all other code for one that may compare the completions of a group.
"""

import ast
import re
from collections.abc import Iterator, Sequence

_BATCHES = frozenset({"completions", "completion_ids", "completions_ids"})
_MUTATING = frozenset({"append", "extend", "add", "update", "insert", "setdefault", "pop", "remove", "discard"})
_AWAITING = re.compile(r"(\w+\.)?gather|asyncio\.run|.+\.run_until_complete")
_HARMLESS = frozenset(
    {"append", "print", "sleep", "debug", "info", "warning", "error", "exception", "raise_for_status"}
)
Function = ast.FunctionDef | ast.AsyncFunctionDef


def scores_one_by_one(source: bytes, names: Sequence[str]) -> bool:
    """The ids of recipes depend on this answer, so it must stay the same for the same code."""
    return _are_elementwise(source, names, _Flow)


def independent_functions(source: bytes, names: Sequence[str]) -> set[str]:
    """Return those of the functions that score each completion by itself. This also knows episodes and concurrent calls."""
    return {name for name in names if _are_elementwise(source, [name], _ConcurrentFlow)}


def _are_elementwise(source: bytes, names: Sequence[str], flow: type[_Flow]) -> bool:
    try:
        module = ast.parse(source)
    except SyntaxError, ValueError, RecursionError:
        return False
    functions = {node.name: node for node in module.body if isinstance(node, Function) and not node.decorator_list}
    rebound = {name for node in module.body if not isinstance(node, Function) for name in _assigned(node)}
    helpers = (node for node in ast.walk(module) if isinstance(node, Function) and node.name not in names)
    if any(map(_may_remember, helpers)):
        return False
    return all(name in functions.keys() - rebound and flow(functions[name]).is_elementwise() for name in names)


def _assigned(tree: ast.AST) -> Iterator[str]:
    """Yield a name for each assignment, other than to the variable of a comprehension."""
    if isinstance(tree, ast.Name) and isinstance(tree.ctx, ast.Store):
        yield tree.id
    for child in () if isinstance(tree, ast.comprehension) else ast.iter_child_nodes(tree):
        yield from _assigned(child)


def _mutated(tree: ast.AST) -> Iterator[str]:
    for node in ast.walk(tree):
        match node:
            case ast.Attribute(value=value, attr=method) if method in _MUTATING:
                yield ast.unparse(value).partition("[")[0]
            case ast.Subscript(value=value, ctx=ast.Store()):
                yield ast.unparse(value).partition("[")[0]


def _lasting(tree: ast.AST) -> set[str]:
    """Return the containers that a loop or a function changes, and has not made itself."""
    own = set(_assigned(tree))
    for node in ast.walk(tree):
        match node:
            case ast.Assign(value=ast.Name() | ast.Subscript() | ast.Call(func=ast.Attribute(attr="get"))):
                own -= set(_assigned(node))
    return set(_mutated(tree)) - own


def _may_remember(helper: Function) -> bool:
    return bool(_lasting(helper)) or any(isinstance(node, ast.Global | ast.Nonlocal) for node in ast.walk(helper))


class _Flow:
    """Follows the lists that have one item for each completion, which are called batches here."""

    def __init__(self, function: Function) -> None:
        self._function = function
        self._parents = {child: node for node in ast.walk(function) for child in ast.iter_child_nodes(node)}
        self._batches = set(_BATCHES)
        self._loops = set[ast.AST]()

    def is_elementwise(self) -> bool:
        names = [node for node in self._parents if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)]
        followed = set[str]()
        while new := self._batches - followed:
            followed |= new
            if not all(self._follow(name) for name in names if name.id in new):
                return False
        is_nested = any(inner in self._loops and inner is not loop for loop in self._loops for inner in ast.walk(loop))
        return bool(self._loops) and not is_nested and all(map(str.isidentifier, self._batches))

    def _follow(self, batch: ast.AST) -> bool:
        """Return whether this use of a batch keeps its items apart, and note the batches that come of it."""
        match parent := self._parents[batch]:
            case ast.Return() | ast.Attribute(attr="append"):
                return True
            case ast.Assign(targets=[ast.Name(id=name)]):
                self._batches.add(name)
                return True
            case ast.Call(func=ast.Name(id="zip" | "enumerate" | "list" | "map")):
                return self._follow(parent)
            case ast.comprehension() if isinstance(loop := self._parents[parent], ast.ListComp):
                self._loops.add(loop)
                self._batches |= _lasting(loop)
                return len(loop.generators) == 1 and not parent.ifs and self._follow(loop)
            case ast.For():
                self._loops.add(parent)
                own = set(_assigned(parent))
                self._batches |= _lasting(parent)
                others = (node for node in self._function.body if not isinstance(node, ast.For))
                return not any(own.intersection(_assigned(node)) for node in others)
        return self._is_printed(batch)

    def _is_printed(self, node: ast.AST) -> bool:
        while not isinstance(node, ast.stmt):
            node = self._parents[node]
        return ast.unparse(node).startswith("print(")


class _ConcurrentFlow(_Flow):
    """Also follows batches through `asyncio.gather`, a pool's `map` and inner functions, with which judges are called.

    Recoveries rest on its answer, so every result of the function must be a batch that it has followed.
    """

    def __init__(self, function: Function) -> None:
        super().__init__(function)
        self._batches |= {"environments"}
        self._returned = set[ast.AST]()
        self._users: set[ast.AST] = {function}  # These functions use a batch.

    def is_elementwise(self) -> bool:
        if not super().is_elementwise():
            return False
        returns = [node for node in self._parents if isinstance(node, ast.Return) and self._owner(node) in self._users]
        are_followed = all(node in self._returned or _is_fallback(node.value) for node in returns)
        have_results = self._users <= set(map(self._owner, self._returned))
        statements = (node for loop in self._loops for node in ast.walk(loop) if isinstance(node, ast.Expr))
        return are_followed and have_results and all(map(_keeps_nothing, statements))

    def _owner(self, node: ast.AST) -> ast.AST:
        node = self._parents[node]
        return node if isinstance(node, Function | ast.Lambda) else self._owner(node)

    def _follow(self, batch: ast.AST) -> bool:
        parent = self._parents[batch]
        if isinstance(parent, ast.Call) and ast.unparse(parent.func) == "len":  # Every call has a whole group.
            return True
        self._users.add(owner := self._owner(batch))
        match parent:
            case ast.Return():
                is_new = parent not in self._returned
                self._returned.add(parent)
                return owner is self._function or not is_new or self._follow_calls(owner)
            case ast.Await() | ast.Starred():
                return self._follow(parent)
            case ast.Call(func=called) if _AWAITING.fullmatch(ast.unparse(called)):
                return self._follow(parent)
            case ast.Call(func=ast.Attribute(attr="map") | ast.Name(id="map"), args=[first, _, *_]) if (
                first is not batch
            ):
                self._loops.add(parent.func)
                return self._follow(parent)
            case ast.comprehension() if isinstance(loop := self._parents[parent], ast.GeneratorExp):
                self._loops.add(loop)
                self._batches |= _lasting(loop)
                return len(loop.generators) == 1 and not parent.ifs and self._follow(loop)
        return super()._follow(batch)

    def _follow_calls(self, inner: ast.AST) -> bool:
        """Follow the results of an inner function that returns a batch."""
        names = [node for node in self._parents if isinstance(node, ast.Name) and node.id == getattr(inner, "name", "")]
        calls = [call for name in names if isinstance(call := self._parents[name], ast.Call) and call.func is name]
        return len(calls) == len(names) and all(map(self._follow, calls))


def _is_fallback(result: ast.expr | None) -> bool:
    """Whether a result is the same for all completions, like `[0.0] * len(completions)`."""
    if isinstance(result, ast.BinOp) and isinstance(result.op, ast.Mult):
        result = result.left
    return isinstance(result, ast.List) and all(isinstance(each, ast.Constant) for each in result.elts)


def _keeps_nothing(statement: ast.Expr) -> bool:
    """A call whose result a loop ignores may collect the completions, as for a tournament."""
    call = statement.value.value if isinstance(statement.value, ast.Await) else statement.value
    return not isinstance(call, ast.Call) or ast.unparse(call.func).rpartition(".")[2] in _HARMLESS
