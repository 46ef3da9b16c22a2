"""Writes a script's reward functions as a file of their own, with the imports, constants and helpers that they use.

Learners run that file, and members check it by its hash. So it is source text that a person can read before agreeing to it,
never a pickle, and the same functions always give the same text.
"""

import ast
import contextlib
import inspect
import re
import symtable
import sys
import sysconfig
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from p2prl.errors import ConfigError

REMEDY = 'Put the functions into a file, and pass rewards="rewards.py"'


def reward_source(functions: Sequence[Callable[..., Any]]) -> str:
    """Return a module that defines each function under its `__name__`. Raises ConfigError."""
    module = _Module()
    for function in functions:
        if not isinstance(inspect.unwrap(function), FunctionType) or not function.__name__.isidentifier():
            raise ConfigError(f"the reward {function!r} is not a function with a name. Write it with def")
        module.bind(function.__name__, function, {})
    return module.text()


class _Module:
    def __init__(self) -> None:
        self._bound: dict[str, object] = {}
        self._imports: set[str] = set()
        self._statements: list[str] = []  # each after those that it needs

    def text(self) -> str:
        return "\n\n\n".join(filter(None, ("\n".join(sorted(self._imports)), *self._statements))) + "\n"

    def bind(self, name: str, value: object, scope: Mapping[str, Any]) -> None:
        """Make `name` mean `value`, as it does in `scope`."""
        if name in self._bound:
            if self._bound[name] is not value:
                raise ConfigError(f"the reward functions use the name {name!r} for two different things. Rename one")
            return
        self._bound[name] = value
        is_definition = inspect.isclass(value) or (inspect.isroutine(value) and not inspect.ismethod(value))
        is_definition = is_definition or hasattr(value, "__wrapped__")
        if isinstance(value, ModuleType):
            self._import_module(name, value, scope)
        elif is_definition and (origin := _installed_name(value)):
            self._imports.add(f"from {origin[0]} import {origin[1]}" + (f" as {name}" if name != origin[1] else ""))
        elif is_definition and getattr(value, "__name__", "").isidentifier():
            self._define(name, value)
        elif (literal := _literal(value)) is not None:
            self._statements.append(f"{name} = {literal}")
        elif isinstance(value, re.Pattern):
            self._imports.add("import re")
            self._statements.append(f"{name} = re.compile({value.pattern!r}, {value.flags})")
        else:
            self._add(_assignment(name, value, scope), scope)

    def _import_module(self, name: str, module: ModuleType, scope: Mapping[str, Any]) -> None:
        file = getattr(module, "__file__", None)
        # Without a script, as in a notebook, this gives the current folder.
        script_folder = Path(scope.get("__file__") or "x").absolute().parent
        if file and Path(file).parent == script_folder:
            raise ConfigError(
                f"the reward functions use the module {module.__name__} beside your script, which learners don't have. "
                f"Import the functions themselves: from {module.__name__} import ..."
            )
        self._imports.add(f"import {module.__name__}" + (f" as {name}" if name != module.__name__ else ""))

    def _define(self, name: str, value: Any) -> None:
        inner = inspect.unwrap(value)
        try:
            source = textwrap.dedent(inspect.getsource(inner)).strip()
            ast.parse(source)
        except (OSError, TypeError, SyntaxError):
            raise ConfigError(f"the source of {name} can't be read, as in the plain Python prompt. {REMEDY}") from None
        if isinstance(inner, FunctionType):
            scope = inner.__globals__ | dict(inspect.getclosurevars(inner).nonlocals)
        else:
            scope = vars(sys.modules[inner.__module__])
        if name != inner.__name__:
            self.bind(inner.__name__, value, scope)
            self._statements.append(f"{name} = {inner.__name__}")
        else:
            self._add(source, scope)

    def _add(self, statement: str, scope: Mapping[str, Any]) -> None:
        for name in sorted(set(_global_names(symtable.symtable(statement, "rewards", "exec"))) & scope.keys()):
            self.bind(name, scope[name], scope)
        for node in ast.walk(ast.parse(statement)):  # `import xml.dom` binds only xml
            path = ast.unparse(node) if isinstance(node, ast.Attribute) else ""
            is_submodule = path in sys.modules and sys.modules[path].__name__ == path
            if is_submodule and isinstance(self._bound.get(path.partition(".")[0]), ModuleType):
                self._imports.add(f"import {path}")
        self._statements.append(statement)


def _global_names(table: symtable.SymbolTable) -> Iterator[str]:
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global() and symbol.is_referenced())
    for child in table.get_children():
        yield from _global_names(child)


def _installed_name(value: Any) -> tuple[str, str] | None:
    """Return the module and name under which an installed package or the standard library offers this object."""
    module = sys.modules.get(getattr(value, "__module__", None) or "")
    name = getattr(value, "__name__", "")
    if module is None or module.__name__ == "__main__" or getattr(module, name, None) is not value:
        return None
    file = getattr(module, "__file__", None)
    is_installed = file is None or "site-packages" in file or file.startswith(sysconfig.get_path("stdlib"))
    return (module.__name__, name) if is_installed else None


def _literal(value: object) -> str | None:
    """Return source text for plain data. Sets are sorted, since their order differs between processes."""
    if type(value) in (bool, int, str, bytes, type(None)):
        return repr(value)
    if type(value) is float:
        return repr(value) if value - value == 0 else f'float("{value}")'  # inf and nan have no literal
    if type(value) is dict:
        pairs = [(_literal(key), _literal(inner)) for key, inner in value.items()]
        return None if any(None in pair for pair in pairs) else "{" + ", ".join(f"{a}: {b}" for a, b in pairs) + "}"
    if type(value) in (list, tuple, set, frozenset) and isinstance(value, list | tuple | set | frozenset):
        items = [text for text in map(_literal, value) if text is not None]
        if len(items) < len(value):
            return None
        listed = f"[{', '.join(items if isinstance(value, list | tuple) else sorted(items))}]"
        return listed if isinstance(value, list) else f"{type(value).__name__}({listed})"
    return None


def _assignment(name: str, value: object, scope: Mapping[str, Any]) -> str:
    """Return the one top-level statement of a script or notebook that makes an object, such as a reward model."""
    file = scope.get("__file__")
    # `In` is IPython's list of the cells that have run.
    texts = [Path(file).read_text("utf-8")] if file and Path(file).is_file() else scope.get("In", ())
    statements: list[str] = []
    for text in texts:
        with contextlib.suppress(SyntaxError):
            in_text = [ast.unparse(node) for node in ast.parse(text).body if _assigns(node, name)]
            statements = in_text or statements  # a notebook's cell that ran last counts
    if len(statements) != 1:
        raise ConfigError(
            f"the reward functions use {name}, a {type(value).__name__} that no single top-level assignment makes. {REMEDY}"
        )
    return statements[0]


def _assigns(node: ast.stmt, name: str) -> bool:
    targets = node.targets if isinstance(node, ast.Assign) else [node.target] if isinstance(node, ast.AnnAssign) else []
    return any(isinstance(target, ast.Name) and target.id == name for target in targets)
