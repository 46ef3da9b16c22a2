"""Find the columns that a founder's code looks up, without running it.

Only the functions that get a row count: the chosen rewards, an environment's `reset`, an agent, and the helpers to which
these hand the row. Such a function looks a column up if it has a parameter of that name, or uses it as a key of the row.

In doubt, a name does not count. Code that reads a withheld column gets a clear error, which a trial call also shows, while a
column that members have fetched can't be taken back.
"""

import ast
import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from p2prl.founder_code.source import Function, last_name, takes_completions, top_level, without_main
from p2prl.recipe.sections import ToolsSection

# A reward gets these from the node, whatever the data's columns are called.
_GIVEN = {"prompts", "completions", "completion_ids", "environments", "trainer_state", "log_extra", "log_metric"}
_CALLED_METHODS = ("__call__", "forward", "reset")
_FORMAT_FIELD = re.compile(r"(?<!\{)\{(\w+)[}.\[:!]")


def looked_up_columns(files: Mapping[str, bytes], rewards: Iterable[str], tools: ToolsSection) -> set[str]:
    """`files` are a bundle's, and `rewards` the names of a recipe's reward functions."""
    code = _Code([without_main(text) for name, text in files.items() if name.endswith(".py")])
    columns = set[str]()
    for name in set(rewards) - {tools.environment_name}:
        for function in code.functions(ast.Name(name), takes_completions):
            columns |= code.columns(function, _parameters(function)) - _GIVEN
    entry = ast.Name(tools.environment_name)
    if tools.agent:
        for function in code.functions(entry, lambda each: _parameters(each)[:1] == ["model"]):
            columns |= code.columns(function, _parameters(function)[1:])
    elif tools.environment:
        for function in code.functions(entry, _is_reset, is_factory=True):
            columns |= code.columns(function, _parameters(function))
        if any(isinstance(each, ast.Dict | ast.DictComp) for each in code.values(entry)):
            columns.add("environment")  # That column chooses among the factories.
    return columns


class _Code:
    """The modules of a bundle. A global or a member of a class is known by its bare name, in whichever module it is."""

    def __init__(self, trees: list[ast.Module]) -> None:
        self._parents = {
            child: node for tree in trees for node in ast.walk(tree) for child in ast.iter_child_nodes(node)
        }
        self._globals = [pair for tree in trees for pair in top_level(tree)]
        classes = (node for _, node in self._globals if isinstance(node, ast.ClassDef))
        self._members = [pair for each in classes for pair in top_level(each)]
        for node in self._parents:
            match node:
                case ast.Assign([ast.Attribute(ast.Name("self"), name)], value):
                    self._members.append((name, value))
        self._calls = set[ast.Call]()  # those that lead to the functions which get the row
        self._followed = set[tuple[ast.AST, str, int]]()  # This ends recursion among helpers.

    def values(self, node: ast.AST) -> list[ast.AST]:
        """Return what an expression may stand for, through variables, arguments, imports, and loops over displays."""
        found = [node]
        for each in found:
            found += [value for value in self._meanings(each) if value not in found]
        return found

    def functions(
        self, node: ast.AST, gets_row: Callable[[Function], bool], *, is_factory: bool = False
    ) -> set[Function]:
        """Return the function that `node` names; or those that get the row within a partial, a factory or an object."""
        named = {each for each in self.values(node) if isinstance(each, Function)}
        if named and not is_factory:
            return named
        found = set[Function]()
        parts = [node]
        for part in parts:
            if isinstance(part, Function) and gets_row(part):
                found.add(part)
            elif isinstance(part, ast.ClassDef):
                methods = (method for name, method in top_level(part) if name in _CALLED_METHODS)
                parts += [each for each in (*part.bases, *methods) if each not in parts]
            else:
                parts += [each for each in (*self._meanings(part), *ast.iter_child_nodes(part)) if each not in parts]
        self._calls.update(part for part in parts if isinstance(part, ast.Call))
        return found

    def columns(self, function: Function, parameters: Iterable[str]) -> set[str]:
        """Return what a function looks up that is called with a row's columns, which fill these of its parameters."""
        rest = function.args.kwarg
        return {*parameters, *(self._keys(function, rest.arg) if rest else ())}

    def _keys(self, scope: ast.AST, row: str) -> set[str]:
        """Return the keys that are looked up in the dictionary `row`, in its copies, and by the helpers that get it."""
        visit = scope, row, len(self._calls)  # A further call may give a helper another key.
        if visit in self._followed:
            return set()
        self._followed.add(visit)
        keys = set[str]()
        for node in ast.walk(scope):
            match node:
                case ast.Subscript(value, key, ast.Load()) if _is_row(value, row):
                    keys |= self._strings(key)
                case ast.Call(ast.Attribute(value, "get" | "pop" | "setdefault"), [key, *_]) if _is_row(value, row):
                    keys |= self._strings(key)
                case ast.Call():
                    keys |= self._keys_of_call(node, row)
                case ast.Assign([target], value) | ast.AnnAssign(target, _, ast.expr() as value) if _is_row(value, row):
                    is_attribute = isinstance(target, ast.Attribute)  # All methods of the class see it.
                    keys |= self._keys(self._parents[scope] if is_attribute else scope, ast.unparse(target))
        return keys

    def _keys_of_call(self, call: ast.Call, row: str) -> set[str]:
        places = [place for place, value in enumerate(call.args) if _is_row(value, row)]
        keywords = [each.arg for each in call.keywords if _is_row(each.value, row)]  # None stands for **row.
        if not (places or keywords):
            return set()
        if isinstance(call.func, ast.Attribute) and call.func.attr in ("format", "format_map"):
            return {field for text in self._strings(call.func.value) for field in _FORMAT_FIELD.findall(text)}
        self._calls.add(call)
        keys = set[str]()
        for helper in self.functions(call.func, takes_completions):
            names = _parameters(helper)
            for name in (*(names[place] for place in places if place < len(names)), *filter(None, keywords)):
                keys |= self._keys(helper, name)
            if None in keywords:
                keys |= self.columns(helper, set(names[len(call.args) :]) - {each.arg for each in call.keywords})
        return keys

    def _strings(self, node: ast.AST) -> set[str]:
        constants = (each.value for each in self.values(node) if isinstance(each, ast.Constant))
        return {each for each in constants if isinstance(each, str)}

    def _meanings(self, node: ast.AST) -> list[ast.AST]:
        match node:
            case ast.Tuple(items) | ast.List(items) | ast.Set(items):
                return list(items)
            case ast.IfExp(_, first, second):
                return [first, second]
            case ast.arg():
                return self._arguments(node)
            case ast.Attribute() | ast.alias():
                return [value for name, value in (*self._globals, *self._members) if name == last_name(node)]
            case ast.Name(wanted):
                scope = node
                while scope := self._parents.get(scope):
                    if isinstance(scope, Function) and (local := list(_local_values(scope, wanted))):
                        return local
                return [value for name, value in self._globals if name == wanted]
        return []

    def _arguments(self, parameter: ast.arg) -> list[ast.AST]:
        """Return what a parameter gets from the known calls and partials, or else its default."""
        function = self._parents[self._parents[parameter]]
        assert isinstance(function, Function)
        name = getattr(function, "name", "")
        name = getattr(self._parents[function], "name", "") if name == "__init__" else name
        given = list[ast.AST]()
        for call in self._calls:
            callee, *values = call.args if last_name(call.func) == "partial" and call.args else (call.func, *call.args)
            if last_name(callee) == name:
                by_name = dict(zip(_parameters(function), values, strict=False))
                by_name |= {each.arg: each.value for each in call.keywords if each.arg}
                given += [by_name[parameter.arg]] if parameter.arg in by_name else []
        args = function.args
        defaults = dict(zip(args.args[::-1], args.defaults[::-1], strict=False))
        default = (defaults | dict(zip(args.kwonlyargs, args.kw_defaults, strict=True))).get(parameter)
        return given or ([default] if default else [])


def _local_values(function: Function, name: str) -> Iterator[ast.AST]:
    """Yield what a function assigns to a name or loops over with it, and the parameter of that name."""
    for node in ast.walk(function):
        match node:
            case ast.arg(arg) if arg == name:
                yield node
            case (
                ast.Assign([ast.Name(target)], value)
                | ast.For(ast.Name(target), value)
                | ast.comprehension(ast.Name(target), value)
            ) if target == name:
                yield value


def _is_row(node: ast.AST, row: str) -> bool:
    """Whether an expression is the row, or a copy with its keys, such as the one for a single completion."""
    match node:
        case ast.Call(ast.Name("dict"), [value]) | ast.Call(ast.Attribute(value, "copy" | "items"), []):
            return _is_row(value, row)
        case ast.DictComp(generators=[loop]):
            return _is_row(loop.iter, row)
    return isinstance(node, ast.Name | ast.Attribute) and ast.unparse(node) == row


def _parameters(function: Function) -> list[str]:
    names = [each.arg for each in (*function.args.posonlyargs, *function.args.args, *function.args.kwonlyargs)]
    return names[1:] if names[:1] in (["self"], ["cls"]) else names


def _is_reset(function: Function) -> bool:
    return not isinstance(function, ast.Lambda) and function.name == "reset"
