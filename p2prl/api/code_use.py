"""Tells from their syntax what statements read and change. Pure.

A word is the name of a variable or of an attribute, so `calls` stands for `self.calls` too.
"""

import ast
import re
from collections.abc import Iterator

FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef
CONSTRUCTORS = ("__init__", "__post_init__")
_CHANGING_METHOD = re.compile(
    r"(add|append|appendleft|build|clear|discard|enable|execute|executemany|executescript|extend|fit|insert|load|mount"
    r"|partial_fit|pop|put|register|remove|resize|seed|set|setdefault|sort|train|update|upsert)($|_|[A-Z])"
)
_SELECT = re.compile(r"f?['\"]+select ", re.IGNORECASE)
_GLOBALS = re.compile(r"globals\(\)[\[.]")
_TRAINS = re.compile(r"\w*Trainer|get_peft_model|AdamW?|SGD")
_OUTPUT = re.compile(r"p?print|display|log|debug|info|warning|error")


class CodeUse:
    """The statements that a reward file copies from its script."""

    def __init__(self) -> None:
        self.statements: set[str] = set()
        self.words: set[str] = set()
        self.state: set[str] = set()  # what functions change, and what outlives their calls
        self.nonlocals: set[str] = set()
        self.functions: list[FUNCTIONS | ast.Lambda] = []
        self.used_whole: set[str] = set()  # the variables that are not only indexed by constants
        self._paths: set[str] = set()  # like args.judge.weight

    def add(self, statement: str) -> None:
        if statement in self.statements:
            return
        self.statements.add(statement)
        tree = ast.parse(statement)
        self.words.update(re.findall(r"\w+", statement))
        owners = {node.value for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
        indexed = set(map(_indexed, ast.walk(tree)))
        self.used_whole.update(node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and node not in indexed)
        for node in ast.walk(tree):
            if isinstance(node, ast.Name | ast.Attribute) and node not in owners:
                self._paths.add(ast.unparse(node))
            elif isinstance(node, ast.Nonlocal):
                self.nonlocals.update(node.names)
            elif isinstance(node, FUNCTIONS | ast.Lambda):
                self.functions.append(node)
                if getattr(node, "name", "") not in CONSTRUCTORS:
                    self.state.update(map(word, lasting_changes(node)))

    def attributes(self, path: str) -> list[str]:
        """Return the attributes that the code takes from an object; none if it uses the object as a whole."""
        rests = (each.removeprefix(f"{path}.") for each in self._paths if each.startswith(f"{path}."))
        return [] if path in self._paths else sorted({rest.partition(".")[0] for rest in rests})

    def is_counter(self, name: str) -> bool:
        """Whether the code changes a word that decides only what is printed."""
        if not self.words.isdisjoint(("vars", "__dict__")) or any(_GLOBALS.search(each) for each in self.statements):
            return False  # it may be read without being named
        return name in self.state and not any(_affects(name, function) for function in self.functions)


def _indexed(node: ast.AST) -> ast.expr | None:
    """Return the `a` of a["b"] or a.get("b")."""
    match node:
        case ast.Subscript(owner, ast.Constant()) | ast.Call(ast.Attribute(owner, "get"), [ast.Constant(), *_]):
            return owner
    return None


def sets_other_key(statement: ast.stmt, name: str, reader: ast.stmt) -> bool:
    """Whether a statement is like `name["a"] = 1`, while `reader` takes only other constant keys from that dict."""
    match statement:
        case ast.Assign([ast.Subscript(ast.Name(owner), ast.Constant(str(key)))]) if owner == name:
            use = CodeUse()
            use.add(text := ast.unparse(reader))
            return name not in use.used_whole and repr(key) not in text
    return False


def word(node: ast.AST) -> str:
    if isinstance(node, ast.Subscript):
        return word(node.value)
    return node.attr if isinstance(node, ast.Attribute) else node.id if isinstance(node, ast.Name) else ""


def root(node: ast.AST) -> str:
    """Return the variable with which an expression like a.b[0].c begins."""
    return root(node.value) if isinstance(node, ast.Attribute | ast.Subscript) else word(node)


def changes(tree: ast.AST) -> Iterator[ast.expr]:
    """Yield what is assigned or deleted. A call like `a.append(1)` counts as an assignment to `a[...]`."""
    loops = (node.target for node in ast.walk(tree) if isinstance(node, ast.comprehension))
    private = {node for target in loops for node in ast.walk(target)}
    for node in ast.walk(tree):
        match node:
            case ast.Name() | ast.Attribute() | ast.Subscript() if not isinstance(node.ctx, ast.Load):
                yield from {node} - private
            case ast.Call(ast.Attribute(attr="execute"), [query, *_]) if _SELECT.match(ast.unparse(query)):
                pass
            case ast.Call(func=ast.Attribute(value=owner, attr=method)) if _CHANGING_METHOD.match(method):
                yield ast.Subscript(owner, ast.Constant(...))
            case ast.Call(func=ast.Name(id="setattr" | "next"), args=[owner, *_]):
                yield ast.Subscript(owner, ast.Constant(...))
            case ast.Call(func=callee) if _TRAINS.fullmatch(word(callee)):
                for model in (*node.args[:1], *(each.value for each in node.keywords if each.arg == "model")):
                    yield ast.Subscript(model.func if isinstance(model, ast.Call) else model, ast.Constant(...))


def lasting_changes(function: ast.AST) -> list[ast.expr]:
    own = _locals(function)
    return [target for target in changes(function) if root(target) not in own]


def _locals(function: ast.AST) -> set[str]:
    outer = {name for node in ast.walk(function) if isinstance(node, ast.Global | ast.Nonlocal) for name in node.names}
    return {target.id for target in changes(function) if isinstance(target, ast.Name)} - outer


def _affects(name: str, function: FUNCTIONS | ast.Lambda) -> bool:
    """Whether a word reaches anything but itself and the function's output, also by way of local variables."""
    if isinstance(function, ast.Lambda):
        return name in map(word, ast.walk(function))
    reached = [name]
    for current in reached:
        for statement in _dependents(current, function):
            match statement:
                case ast.Expr(value=ast.Call(func=callee)) if _OUTPUT.fullmatch(word(callee)):
                    pass
                case ast.Assign() | ast.AugAssign() | ast.AnnAssign() | ast.Expr() | ast.For():
                    targets = set(map(word, changes(statement)))
                    # What a local variable refers to may be part of the result.
                    in_place = {word(each) for each in changes(statement) if not isinstance(each, ast.Name)}
                    if not targets or not targets <= {name, *(_locals(function) - in_place)}:
                        return True
                    reached += targets.difference(reached)
                case ast.If(test) if any(changes(test)):
                    return True
                case _ if not isinstance(statement, ast.If | ast.With | ast.Try | ast.Pass):
                    return True
    return False


def _dependents(name: str, function: ast.AST) -> Iterator[ast.stmt]:
    """Yield the statements that mention a word, and those under a condition or a loop that does."""
    for node in ast.walk(function):
        heads = (each for each in ast.iter_child_nodes(node) if not isinstance(each, ast.stmt | ast.ExceptHandler))
        if isinstance(node, ast.stmt) and any(word(each) == name for head in heads for each in ast.walk(head)):
            yield from (each for each in ast.walk(node) if isinstance(each, ast.stmt))
