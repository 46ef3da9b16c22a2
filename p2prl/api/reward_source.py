"""Writes a script's reward functions as a file of their own, with the imports, constants and helpers that they use.

Learners run that file, and members check it by its hash. So it is source text that a person can read before agreeing to it,
never a pickle, and the same functions always give the same text.

Plain data is written as it is now. For a client or a tokenizer, the script's statements that made it are repeated.
"""

import ast
import dataclasses
import functools
import inspect
import itertools
import os
import re
import symtable
import sys
from argparse import Namespace
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from enum import Enum
from logging import Logger
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from p2prl.api import script_text
from p2prl.api.code_use import CodeUse
from p2prl.api.script_text import Scope
from p2prl.api.script_values import (
    cells_of,
    form_of,
    installed_name,
    is_installed,
    is_only_attributes,
    is_own,
    is_plain,
    literal_of,
)
from p2prl.errors import ConfigError
from p2prl.founder_code import reward_model
from p2prl.founder_code.secret_check import secret_variables
from p2prl.founder_code.source import MAX_BYTES

REMEDY = 'Put the functions into a file, and pass rewards="rewards.py"'
MAX_OBJECTS = 2000  # in one container; each gets its own statement, and the time grows with the square of their number
_ASKS_FOR_SECRET = re.compile(r"\b(?:getpass|userdata\.get|get_secret|get_password)\(")  # also in Colab and Kaggle
_SECRET_ATTRIBUTE = re.compile(r"(.*_)?(api_?key|password|(hf|hub|api|auth|access|wandb)_(token|key))|token", re.I)
_REFLECTION = ("vars", "getattr", "hasattr", "__dict__")
Reward = Callable[..., Any] | str  # a string names a reward model


class RewardModule(NamedTuple):
    source: str
    functions: tuple[str, ...]
    tools: tuple[str, ...] = ()
    environment: str = ""
    warnings: tuple[str, ...] = ()


def reward_module(rewards: Sequence[Reward], tools: Sequence[Any] = (), factory: Any = None) -> RewardModule:
    """Return a module with each reward under the name that TRL logs it by, numbered if it repeats.

    It also holds the tools and the environment factory, which may share globals with the rewards. Raises ConfigError.
    """
    code = CodeUse()
    shared: dict[int, object] = {}
    while True:  # how a value is written depends on all code that uses it, and each pass may find more
        num_known = len(code.statements) + len(shared)
        try:
            outcome = _Module(code, shared).write(rewards, tools, factory)
        except ConfigError as error:
            outcome = error
        except RecursionError:
            raise ConfigError(f"the reward functions use objects that contain themselves. {REMEDY}") from None
        if len(code.statements) + len(shared) == num_known:
            break
    if isinstance(outcome, ConfigError):
        raise outcome
    return outcome


class _Module:
    def __init__(self, code: CodeUse, shared: dict[int, object]) -> None:
        self._code = code
        self._shared = shared  # containers that the code changes, by id: all their users must get the same one
        self._warnings: list[str] = []
        self._bound: dict[str, object] = {}
        self._imports: set[str] = set()
        self._statements: list[str] = []  # each after those that it needs
        self._secrets = secret_variables(os.environ)

    def write(self, rewards: Sequence[Reward], tools: Sequence[Any], factory: Any) -> RewardModule:
        names = tuple(map(self.add_reward, rewards))
        tool_names = tuple(map(self.add_tool, tools))
        environment = "" if factory is None else self.add_factory(factory)
        self._refuse_shared_variables()
        text = "\n\n\n".join(filter(None, ("\n".join(sorted(self._imports)), *self._statements))) + "\n"
        return RewardModule(text, names, tool_names, environment, tuple(dict.fromkeys(self._warnings)))

    def _refuse_shared_variables(self) -> None:
        """Each closure is written with its own variables, so one would not see what another assigns."""
        owners: dict[int, FunctionType] = {}
        for function in (each for each in self._bound.values() if isinstance(each, FunctionType)):
            for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
                is_shared = owners.setdefault(id(cell), function) is not function
                if is_shared and name in self._code.nonlocals and not self._code.is_counter(name):
                    raise ConfigError(
                        f"several functions share the nonlocal variable {name}. Keep it in a dict instead"
                    )

    def add_reward(self, reward: Any) -> str:
        model = reward if isinstance(reward, str) else getattr(reward, "name_or_path", None)
        if isinstance(model, str):
            if model is not reward:
                self._warnings.append(
                    f"Learners load the reward model from {model}, without any change made to it here."
                )
            name = self._reserve(reward_model.function_name(model), reward)
            self._statements += [] if reward_model.SOURCE in self._statements else [reward_model.SOURCE]
            self._statements.append(f"{name} = RewardModel({model.removeprefix('hf:')!r})")
            return name
        if not callable(reward):
            raise ConfigError(
                f"a {type(reward).__name__} is not a reward function. Pass functions, or the name of a reward model"
            )
        return self._name_of(reward, _display_name(reward), vars(sys.modules["__main__"]))

    def add_tool(self, tool: Any) -> str:
        if not callable(tool) or not getattr(tool, "__name__", "").isidentifier():
            raise ConfigError(
                f"{tool!r:.80} is not a valid tool. Pass functions that have a name, type hints and a docstring"
            )
        return self._name_of(tool, tool.__name__, vars(sys.modules["__main__"]))

    def add_factory(self, factory: Any) -> str:
        if not all(map(callable, factory.values() if isinstance(factory, dict) else [factory])):
            raise ConfigError("environment_factory takes a class or a function, or a dict of them; not an instance")
        name = getattr(factory, "__name__", "")
        return self._name_of(factory, name if name.isidentifier() else "environment", vars(sys.modules["__main__"]))

    def _free(self, name: str) -> str:
        numbered = (f"{name}_{number}" for number in itertools.count(2))
        return next(each for each in itertools.chain([name], numbered) if each not in self._bound)

    def _reserve(self, name: str, value: object) -> str:
        name = self._free(name)
        self._bound[name] = value
        return name

    def _is_taken(self, name: str, value: object) -> bool:
        return self._bound.get(name, value) is not value

    def _name_of(self, value: object, wanted: str, scope: Scope) -> str:
        """Bind a value that may have any name."""
        name = self._free(wanted) if self._is_taken(wanted, value) else wanted
        self._code.add(name)
        self.bind(name, value, scope)
        return name

    def bind(self, name: str, value: Any, scope: Scope) -> None:
        """Make `name` mean `value`. `scope` holds the globals of the code that uses it."""
        if self._is_taken(name, value):
            raise ConfigError(f"the reward functions use the name {name!r} for two different things. Rename one")
        if name in self._bound:
            return
        self._bound[name] = value
        if isinstance(value, ModuleType):
            self._import_module(name, value)
        elif origin := installed_name(value):
            self._imports.add(f"from {origin[0]} import {origin[1]}" + (f" as {name}" if name != origin[1] else ""))
        elif isinstance(value, str) and _ASKS_FOR_SECRET.search(script_text.assignment(name, scope) or ""):
            raise _secret_error(name)
        elif (start := self._start_of(name, value, scope)) is not value:
            self._statements.append(f"{name} = {self._expression(start, 'start', scope)}")
        else:
            self._first_that_works(self._ways(name, value, scope), name, scope)

    def _ways(self, name: str, value: Any, scope: Scope) -> list[Callable[[str, Any, Scope], bool]]:
        first = [self._by_alias, self._by_literal, self._by_definition, self._by_use]
        if is_plain(value, set(map(id, scope.values())) - {id(value)}) and not isinstance(value, Path):
            return [*first, self._by_parts, self._by_assignment]
        return [*first, self._by_assignment, self._by_parts]

    def _start_of(self, name: str, value: Any, scope: Scope) -> Any:
        """Return the value, but a counter for printing as it began, so that trying a reward by hand keeps the swarm."""
        if name not in self._code.state or callable(value) or not is_plain(value):
            return value
        start = script_text.first_value(name, value, scope)
        if type(value) in (dict, list, set):
            self._shared[id(value)] = value
        has_alias = id(value) in self._shared and any(
            each is value and key != name and key in self._code.words for key, each in scope.items()
        )
        is_incomplete = isinstance(value, dict | list | set) and script_text.is_set_up_in_steps(name, scope, self._code)
        if self._code.is_counter(name) and not has_alias and not is_incomplete:
            return start
        if literal_of(start) != literal_of(value):
            self._warnings.append(
                f"The rewards change {name}. Each learner starts from its present value, and another value makes another run."
            )
        return value

    def _first_that_works(self, ways: Sequence[Callable[[str, Any, Scope], bool]], name: str, scope: Scope) -> None:
        value = self._bound[name]
        failure = None
        for way in ways:
            before = dict(self._bound), set(self._imports), list(self._statements)
            try:
                if way(name, value, scope):
                    _require_small(name, self._statements[len(before[2]) :])
                    return
            except ConfigError as error:
                failure = failure or error
            self._bound, self._imports, self._statements[:] = before
        if isinstance(value, FunctionType | type):
            raise failure or ConfigError(f"the source of {name} can't be read, as in the plain Python prompt. {REMEDY}")
        raise failure or ConfigError(
            f"the reward functions use {name.lstrip('_')}, a {type(value).__name__} that no single top-level assignment "
            f"makes. {REMEDY}"
        )

    def _import_module(self, name: str, module: ModuleType) -> None:
        if is_installed(module):
            self._imports.add(f"import {module.__name__}" + (f" as {name}" if name != module.__name__ else ""))
        else:  # learners don't have it; `_add` fills in what is used of it
            self._imports.add("import types")
            self._statements.append(f"{name} = types.SimpleNamespace()")

    def _by_alias(self, name: str, value: Any, scope: Scope) -> bool:
        if id(value) not in self._shared and (callable(value) or literal_of(value) or isinstance(value, re.Pattern)):
            return False
        for other in [key for key, each in self._bound.items() if each is value]:
            if any(statement.startswith(f"{other} = ") for statement in self._statements):
                self._add(f"{name} = {other}", {})
                return True
        return False

    def _by_use(self, name: str, value: Any, scope: Scope) -> bool:
        """Write only the attributes that the code reads, since parsed arguments may also hold a token."""
        if isinstance(value, Path) or (text := self._used_part(name, value, scope)) is None:
            return False
        self._imports.add("import types")
        self._statements.append(f"{name} = {text}")
        return True

    def _used_part(self, path: str, value: Any, scope: Scope) -> str | None:
        parts = {key: getattr(value, key, None) for key in self._code.attributes(path)}
        for key, part in parts.items():
            is_computed = is_own(type(value)) and isinstance(getattr(type(value), key, None), property)
            if is_computed or callable(part) or key.startswith("__") or not hasattr(value, key):
                return None
        arguments = []
        for key, part in parts.items():
            text = self._used_part(f"{path}.{key}", part, scope)
            if text is None and not is_plain(part):
                return None
            arguments.append(f"{key}={text or self._member(key, part, scope)}")
        return f"types.SimpleNamespace({', '.join(arguments)})" if arguments else None

    def _member(self, key: str, value: Any, scope: Scope) -> str:
        """Return source text for an attribute, an argument or a variable of a closure."""
        self._refuse_secret(key, value)
        return self._expression(self._start_of(key, value, scope), key, scope)

    def _refuse_secret(self, key: str, value: object) -> None:
        if _is_secret(key, value) and value not in self._secrets.values():
            raise _secret_error(key)

    def _by_literal(self, name: str, value: Any, scope: Scope) -> bool:
        if type(value) is dict and name not in self._code.used_whole:
            unread = {key for key in value.keys() - self._code.words if _is_secret(str(key), value[key])}
            value = {key: each for key, each in value.items() if key not in unread} if unread else value
        if isinstance(value, re.Pattern):
            self._imports.add("import re")
            text = f"re.compile({value.pattern!r}, {value.flags})"
        elif (text := literal_of(value)) is None:
            return False
        elif any(secret in text for secret in self._secrets.values()):
            # By the script's own statement where there is one, such as a header that is built from the variable.
            if self._by_assignment(name, value, scope):
                return True
            text = self._spelled_out(value, name, scope)
        self._statements.append(f"{name} = {text}")
        return True

    def _by_definition(self, name: str, value: Any, scope: Scope) -> bool:
        """Copy a function or class as it was written. The variables of a closure become globals."""
        inner = inspect.unwrap(value)
        if not isinstance(inner, FunctionType | type) or not inner.__name__.isidentifier():
            return False
        if inspect.ismethod(value) or isinstance(value, functools.partial):
            return False
        if (source := script_text.definition(inner)) is None:
            return False
        if isinstance(inner, FunctionType):
            scope = inner.__globals__ | cells_of(inner)
            if not _stands_alone(source, inner, value):
                return False
            if value is inner:  # a decorator that registers it would do so twice
                source = source.split("\n", ast.parse(source).body[0].lineno - 1)[-1]
        else:
            cells = (cells_of(method) for method in vars(inner).values() if isinstance(method, FunctionType))
            scope = functools.reduce(dict.__or__, cells, vars(sys.modules[inner.__module__]))
        if name == inner.__name__:
            self._add(source, scope)
            self._add_members(name, value, source, scope)
        elif isinstance(inner, type) and self._is_taken(inner.__name__, value):
            raise ConfigError(
                f"the reward functions use the name {inner.__name__!r} for two different things. Rename one"
            )
        else:
            self.bind(inner.__name__, value, scope)
            self._statements.append(f"{name} = {inner.__name__}")
        return True

    def _add_members(self, name: str, value: Any, source: str, scope: Scope) -> None:
        """Set the data of a function or class that its text does not show."""
        if isinstance(value, type(Enum)):
            return
        members = {
            key: each for key, each in vars(value).items() if key in self._code.words and not key.startswith("__")
        }
        node = ast.parse(source).body[0]
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and _has_named_defaults(node):
            members |= {key: each for key in ("__defaults__", "__kwdefaults__") if (each := getattr(value, key, None))}
        if isinstance(value, type):
            self._add_methods(name, value, node, scope)
        for key, each in members.items():
            is_method = isinstance(value, type) and (hasattr(each, "__get__") or isinstance(each, type))
            if not is_method and is_plain(each):
                text = self._member(key, each, scope)
                if text != script_text.stated_value(key, node):
                    self._statements.append(f"{name}.{key} = {text}")

    def _add_methods(self, name: str, kind: type, node: ast.stmt, scope: Scope) -> None:
        """Set the methods that were assigned later, and the defaults that came from variables, which may have changed."""
        assigned = script_text.methods_from_elsewhere(kind, node)
        for key, method in script_text.methods_of(kind).items():
            if key in assigned:
                text = self._expression(method, key, scope)
                wrapper = type(vars(kind)[key])
                self._statements.append(
                    f"{name}.{key} = " + (text if wrapper is FunctionType else f"{wrapper.__name__}({text})")
                )
                continue
            written = script_text.function_node(method.__code__)
            if not (_has_named_defaults(written) if written else dataclasses.is_dataclass(kind)):
                continue
            path = f"{name}.{key}" + ".__func__" * isinstance(vars(kind)[key], classmethod)
            for attribute in ("__defaults__", "__kwdefaults__"):
                if (defaults := getattr(method, attribute)) and literal_of(defaults):
                    self._statements.append(f"{path}.{attribute} = {self._expression(defaults, key, scope)}")

    def _by_assignment(self, name: str, value: Any, scope: Scope) -> bool:
        """Repeat the script's statements that made a global, such as a tokenizer or an API's client."""
        statement = script_text.assignment(name, scope) if scope.get(name) is value else None
        if statement is None or name in _names_in(statement):
            return False
        if re.search(r"\.parse_(known_)?args", statement) or isinstance(value, Namespace):
            return False  # a learner has other arguments
        later, obstacle = ([], "") if isinstance(value, Logger) else script_text.history(name, scope, self._code)
        if obstacle:
            raise ConfigError(
                f"the reward functions use {name}, a {type(value).__name__} that learners can't rebuild because of "
                f"`{obstacle}`. Build it completely in one function, and write {name} = build()"
            )
        for each in (statement, *later):
            self._add(each, scope)
        return True

    def _by_parts(self, name: str, value: Any, scope: Scope) -> bool:
        if isinstance(value, FunctionType):
            return self._by_closure(name, value)
        if isinstance(value, dict | list | tuple | set):
            _require_few_objects(name, value.values() if isinstance(value, dict) else value)
        if isinstance(value, functools.partial):
            self._imports.add("import functools")
            arguments = [self._expression(each, name, scope) for each in (value.func, *value.args)]
            arguments += [f"{key}={self._member(key, each, scope)}" for key, each in value.keywords.items()]
            text = f"functools.partial({', '.join(arguments)})"
        elif inspect.ismethod(value):
            text = f"{self._expression(value.__self__, type(value.__self__).__name__.lower(), scope)}.{value.__name__}"
        elif isinstance(value, Enum):
            text = f"{self._expression(type(value), name, scope)}[{value.name!r}]"
        elif isinstance(value, Path):
            self._imports.add("import pathlib")
            text = f"pathlib.Path({os.path.relpath(value)!r})"
        elif type(value) in (dict, list, tuple):
            text = self._spelled_out(value, name, scope)
        else:
            ways = [self._by_other_name, self._by_attributes, self._by_form, self._by_construction]
            if is_plain(value):
                ways = [self._by_attributes, self._by_form, self._by_other_name]
            self._first_that_works(ways, name, scope)
            return True
        self._statements.append(f"{name} = {text}")
        return True

    def _by_closure(self, name: str, function: FunctionType) -> bool:
        """Write a function inside a factory, whose parameters are its closure and the globals whose names are taken."""
        if (node := script_text.function_node(function.__code__)) is None:
            return False
        scope = function.__globals__
        given = cells_of(function)
        defaults = [self._expression(each, "default", scope) for each in function.__defaults__ or ()]
        by_keyword = {key: self._expression(each, key, scope) for key, each in (function.__kwdefaults__ or {}).items()}
        _strip_signature(node, defaults, by_keyword)
        factory = ast.parse("def factory(): pass").body[0]
        assert isinstance(factory, ast.FunctionDef)
        factory.name = self._reserve(f"_make_{name.lstrip('_')}", node)
        factory.body = [ast.Return(node)] if isinstance(node, ast.Lambda) else [node, ast.Return(ast.Name(node.name))]
        given = {key: each for key, each in given.items() if each is not function}
        factory.args.args = [ast.arg(key) for key in given]
        used = sorted(_names_in(ast.unparse(factory)) & scope.keys())
        given |= {key: scope[key] for key in used if self._is_taken(key, scope[key])}
        factory.args.args = [ast.arg(key) for key in given]
        arguments = ", ".join(f"{key}={self._member(key, each, scope)}" for key, each in given.items())
        self._add(ast.unparse(factory), scope)
        self._statements.append(f"{name} = {factory.name}({arguments})")
        self._add_members(name, function, "pass", scope)
        if wrapped := vars(function).get("__wrapped__"):  # its signature says which arguments to pass
            self._statements.append(f"{name}.__wrapped__ = {self._expression(wrapped, name, scope)}")
        return True

    def _by_attributes(self, name: str, value: Any, scope: Scope) -> bool:
        """Rebuild an object from its attributes, as it is now."""
        kind = type(value)
        is_record = dataclasses.is_dataclass(value) or isinstance(value, Namespace | SimpleNamespace)
        if not (is_record or callable(value) or installed_name(kind) is None) or not is_only_attributes(value):
            return False
        made = self._expression(kind, name, scope)
        members = dict(vars(value))
        is_read_by_name = kind in (Namespace, SimpleNamespace) and self._code.words.isdisjoint(_REFLECTION)
        for key in members.keys() - self._code.words:
            if is_read_by_name or _is_secret(key, members[key]):
                del members[key]
        attributes = ", ".join(f"{key!r}: {self._member(key, each, scope)}" for key, each in members.items())
        self._statements.append(f"{name} = {made}.__new__({made})\nvars({name}).update({{{attributes}}})")
        return True

    def _by_form(self, name: str, value: Any, scope: Scope) -> bool:
        if (form := form_of(value)) is None:
            return False
        for key, each in getattr(value, "__dict__", {}).items():
            self._refuse_secret(key, each)
        if form.package:
            self.bind(form.package, sys.modules[form.package], scope)
        parts = [self._expression(part, name, scope) for part in form.parts]
        self._statements.append(f"{name} = {form.text.format(*parts, name=name)}")
        return True

    def _by_other_name(self, name: str, value: Any, scope: Scope) -> bool:
        for place in _scopes(value, scope):
            for other in [key for key, each in place.items() if each is value and key != name]:
                statement = script_text.assignment(other, place)
                if statement and all(place.get(used) is not value for used in _names_in(statement)):
                    self._add(f"{name} = {other}", place)
                    return True
        return False

    def _by_construction(self, name: str, value: Any, scope: Scope) -> bool:
        """Repeat the script's only call of the object's class, if all its arguments are globals."""
        for place in _scopes(value, scope):
            if script_text.is_changed_after_construction(type(value).__name__, place, self._code):
                return False
            call = script_text.construction(type(value).__name__, place)
            if call and _names_in(call) <= place.keys():
                self._add(f"{name} = {call}", place)
                return True
        return False

    def _expression(self, value: Any, hint: str, scope: Scope) -> str:
        """Return source text for a value. What needs statements gets a private name after `hint`."""
        return self._named(value, hint, scope) if id(value) in self._shared else self._spelled_out(value, hint, scope)

    def _spelled_out(self, value: Any, hint: str, scope: Scope) -> str:
        if type(value) is str and (variables := [key for key, secret in self._secrets.items() if secret == value]):
            self._imports.add("import os")
            return f"os.environ[{variables[0]!r}]"
        if type(value) is dict:
            pairs = (
                f"{self._expression(key, hint, scope)}: {self._expression(each, str(key), scope)}"
                for key, each in value.items()
            )
            return f"{{{', '.join(pairs)}}}"
        if type(value) in (list, tuple):
            listed = f"[{', '.join(self._expression(each, hint, scope) for each in value)}]"
            return listed if type(value) is list else f"tuple({listed})"
        if (literal := literal_of(value)) is not None:
            return literal
        if (form := form_of(value)) and form.package and isinstance(value, Hashable):
            self.bind(form.package, sys.modules[form.package], scope)  # a table may have thousands of numpy's numbers
            return form.text.format(*(self._expression(part, hint, scope) for part in form.parts))
        return self._named(value, hint, scope)

    def _named(self, value: Any, hint: str, scope: Scope) -> str:
        if known := [name for name, each in self._bound.items() if each is value]:
            self._code.add(known[0])
            return known[0]
        private = f"_{hint.lstrip('_')}" if hint.isidentifier() else "_value"
        return self._name_of(value, value.__name__ if isinstance(value, type) else private, scope)

    def _add(self, statement: str, scope: Scope) -> None:
        self._code.add(statement)
        names = _names_in(statement)
        if "globals" in names:
            names.update(re.findall(r"""globals\(\)(?:\[|\.get\()["'](\w+)""", statement))
        for name in sorted(names & scope.keys() - {"__file__", "__class__"}):
            self.bind(name, scope[name], scope)
        for node in reversed(list(ast.walk(ast.parse(statement)))):
            if isinstance(node, ast.Attribute):
                self._add_attribute(ast.unparse(node))
        self._statements.append(statement)

    def _add_attribute(self, path: str) -> None:
        """Provide a module's attribute that importing it does not: a submodule, or a part of the founder's own module."""
        first, *middle, last = path.split(".")
        owner = self._bound.get(first)
        for part in middle:
            owner = vars(owner).get(part) if isinstance(owner, ModuleType) else None
        if not isinstance(owner, ModuleType) or path in self._bound:
            return
        if not is_installed(owner) and last in vars(owner):
            name = self._name_of(vars(owner)[last], last, vars(owner))
            self._bound[path] = None
            self._statements.append(f"{path} = {name}")
        elif path in sys.modules and sys.modules[path].__name__ == path:
            self._imports.add(f"import {path}")


def _is_secret(key: str, value: object) -> bool:
    is_like_key = isinstance(value, str) and re.fullmatch(r"\w\S{7,}", value)
    return bool(is_like_key and _SECRET_ATTRIBUTE.fullmatch(key))


def _secret_error(name: str) -> ConfigError:
    return ConfigError(
        f"the reward functions use the secret {name}, which every member could then read. Take it from os.environ, "
        "and list the variable in each learner's setting reward.secrets"
    )


def _require_few_objects(name: str, items: Iterable[object]) -> None:
    if sum(is_own(type(each)) and not isinstance(each, Enum) for each in items) > MAX_OBJECTS:
        raise ConfigError(
            f"the reward functions use {name}, which has over {MAX_OBJECTS} objects. Use dicts in their place"
        )


def _require_small(name: str, statements: Sequence[str]) -> None:
    if sum(map(len, statements)) > MAX_BYTES:
        raise ConfigError(
            f"the reward functions use {name.lstrip('_')}, which is over {MAX_BYTES // 2**20} MB as text. Make it a "
            "column of the data, or let the function read it from a file of reward_files"
        )


def _display_name(reward: Any) -> str:
    while isinstance(reward, functools.partial) and not hasattr(reward, "__name__"):
        reward = reward.func
    name = getattr(reward, "__name__", "") or re.sub(r"(?<=[a-z])(?=[A-Z])", "_", type(reward).__name__).lower()
    if name == "<lambda>":
        return "reward"
    name = re.sub(r"\W", "_", name)
    return name if name.isidentifier() and name != type(reward).__name__ else f"reward_{name}"


def _scopes(value: object, scope: Scope) -> list[Scope]:
    """Return the founder's modules in which an object may have been made."""
    home = sys.modules.get(type(value).__module__)
    return [scope, vars(sys.modules["__main__"]), *([vars(home)] if home and not is_installed(home) else [])]


def _stands_alone(source: str, function: FunctionType, value: object) -> bool:
    """Whether a function's text, run at a module's top level, makes `value`: itself, or what wraps it."""
    is_wrapped = value is not function
    node = ast.parse(source).body[0]
    if not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) or node.name != function.__name__:
        return False
    assigned = {name for each in ast.walk(node) if isinstance(each, ast.Nonlocal) for name in each.names}
    if (is_wrapped and not node.decorator_list) or not assigned.isdisjoint(function.__code__.co_freevars):
        return False
    if function.__qualname__ == function.__name__:
        return not node.decorator_list or function.__globals__.get(node.name) is value
    return (is_wrapped or not node.decorator_list) and not _has_named_defaults(node)


def _has_named_defaults(node: script_text.Function) -> bool:
    return any(_names_in(ast.unparse(each)) for each in filter(None, (*node.args.defaults, *node.args.kw_defaults)))


def _strip_signature(node: script_text.Function, defaults: Sequence[str], by_keyword: dict[str, str]) -> None:
    """Remove all that is evaluated where a function is defined, and put in these defaults."""
    if not isinstance(node, ast.Lambda):
        node.decorator_list = []
        node.returns = None
    for each in ast.walk(node.args):
        if isinstance(each, ast.arg):
            each.annotation = None
    node.args.defaults = [ast.parse(text, mode="eval").body for text in defaults]
    texts = (by_keyword.get(arg.arg) for arg in node.args.kwonlyargs)
    node.args.kw_defaults = [ast.parse(text, mode="eval").body if text else None for text in texts]


def _names_in(statement: str) -> set[str]:
    added_to = {ast.unparse(node.target) for node in ast.walk(ast.parse(statement)) if isinstance(node, ast.AugAssign)}
    symbols = _globals(symtable.symtable(statement, "rewards", "exec"))
    return {each.get_name() for each in symbols if each.is_referenced() or each.get_name() in added_to}


def _globals(table: symtable.SymbolTable) -> Iterator[symtable.Symbol]:
    yield from (symbol for symbol in table.get_symbols() if symbol.is_global())
    for child in table.get_children():
        yield from _globals(child)
