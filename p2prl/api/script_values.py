"""Tells which of a script's values can be written as source text, and takes them apart."""

import contextlib
import functools
import inspect
import re
import sys
import sysconfig
from argparse import Namespace
from collections.abc import Collection
from enum import Enum
from pathlib import Path
from types import FunctionType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

MAX_ITEMS = 200_000  # more would not fit into a reward file
_DATA_PACKAGES = ("collections", "decimal", "fractions", "uuid")
_DATA_TYPES = Namespace | SimpleNamespace | functools.partial | range | slice | complex | bytearray


class Form(NamedTuple):
    """Source text that rebuilds a value. `text` has {name} for its name, and a number for each of `parts`."""

    text: str
    parts: tuple[Any, ...] = ()
    package: str = ""


def is_plain(value: Any, named: Collection[int] = (), within: tuple[int, ...] = ()) -> bool:
    """Whether a value consists of data and code. Clients and the like may be its parts if their ids are `named`."""
    if type(value) in (bool, int, float, str, bytes, type(None)) or installed_name(value):
        return True
    if isinstance(value, type | ModuleType | Enum | re.Pattern | Path):
        return True
    if id(value) in within:
        return isinstance(value, FunctionType)
    if type(value) in (dict, list, tuple, set, frozenset):
        parts = value.items() if type(value) is dict else value
    elif isinstance(value, FunctionType):
        parts = cells_of(value).values()
    elif inspect.ismethod(value):
        parts = [value.__self__]
    elif form := form_of(value):
        parts = form.parts
    else:
        return False
    return all(id(part) in named or is_plain(part, named, (*within, id(value))) for part in parts)


def form_of(value: Any) -> Form | None:
    """Take apart an array, a table, a container of the standard library, or an object of the founder's own class."""
    kind = type(value)
    package = kind.__module__.partition(".")[0]
    match package, kind.__name__:
        case "builtins", "set" | "frozenset":
            return Form(f"{kind.__name__}({{0}})", (sorted(value, key=repr),))
        case "datetime", _ if "zoneinfo" not in repr(value):
            return Form(repr(value), (), package)
        case "numpy", "ndarray" if value.size <= MAX_ITEMS and not value.dtype.names:
            return Form("numpy.array({0}, {1}).reshape({2})", (value.tolist(), str(value.dtype), value.shape), package)
        case "numpy", _ if isinstance(value, sys.modules[package].generic) and not value.dtype.names:
            return Form("numpy.array({0}, {1})[()]", (value.item(), str(value.dtype)), package)
        case "torch", "Tensor" if value.numel() <= MAX_ITEMS and value.is_cpu:
            return Form(f"torch.tensor({{0}}, dtype={value.dtype})", (value.tolist(),), package)
        case "torch", "Parameter":
            return Form("torch.nn.Parameter({0}, {1})", (value.data, value.requires_grad), package)
        case "torch", _ if kind.__module__.startswith("torch.nn.modules."):  # a statement would draw other weights
            return _reduced(value)
        case "pandas", "Series" if value.size <= MAX_ITEMS and value.dtype != "category":
            parts = value.tolist(), value.index.tolist(), str(value.dtype), value.name, list(value.index.names)
            return Form("pandas.Series({0}, pandas.Index({1}), {2}, {3}).rename_axis({4})", parts, package)
        case "pandas", "DataFrame" if value.columns.is_unique:
            return Form("pandas.DataFrame({0})", (dict(value.items()),), package)
        case "datasets", "Dataset" if len(value) <= MAX_ITEMS and value.format["type"] is None:
            return Form("datasets.Dataset.from_dict({0})", (value[:],), package)
        case "datasets", "Column" if len(value) <= MAX_ITEMS:
            return Form("{0}", (list(value),))
    return _reduced(value) if package in _DATA_PACKAGES or isinstance(value, _DATA_TYPES) or is_own(kind) else None


def _reduced(value: Any) -> Form | None:
    """Spell out what pickle would do."""
    try:
        worker, arguments, state, items, pairs = (*value.__reduce_ex__(2), None, None, None)[:5]
    except TypeError, ValueError, AttributeError, RuntimeError:
        return None
    items = list(items or ())
    pairs = dict(pairs or ())
    lines = ["{0}(*{1})"]
    if state and hasattr(value, "__setstate__"):
        lines.append("{name}.__setstate__({2})")
    elif state:
        state = (state[0] or {}) | state[1] if isinstance(state, tuple) else state  # the second has the slots
        lines.append("for _pair in {2}.items():\n    object.__setattr__({name}, *_pair)")
    if items:
        lines.append("{name}.extend({3})")
    if pairs:
        lines.append("{name}.update({4})")
    return Form("\n".join(lines), (worker, list(arguments or ()), state, items, pairs))


def is_own(kind: type) -> bool:
    module = sys.modules.get(kind.__module__)
    return module is not None and not is_installed(module)


def cells_of(function: FunctionType) -> dict[str, Any]:
    cells = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # it was never assigned
            cells[name] = cell.cell_contents
    return cells


def is_only_attributes(value: Any) -> bool:
    """Whether `vars(value)` is all its state, as pickle's protocol tells."""
    try:
        _, arguments, state, *items = value.__reduce_ex__(2)
        return arguments in ((), (type(value),)) and (state or {}).keys() == vars(value).keys() and not any(items)
    except TypeError, ValueError, AttributeError, RuntimeError:
        return False


def installed_name(value: Any) -> tuple[str, str] | None:
    """Return the module and name under which an installed package or the standard library offers this object."""
    module = sys.modules.get(getattr(value, "__module__", None) or "")
    name = str(getattr(value, "__name__", ""))
    if module is None or module.__name__ == "__main__" or getattr(module, name, None) is not value:
        return None
    return (module.__name__, name) if is_installed(module) else None


def is_installed(module: ModuleType) -> bool:
    """Whether a module is Python's or a package's, which learners can install, and not the founder's own."""
    file = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
    if module.__name__ == "__main__":
        return False
    if file is None or "site-packages" in file or file.startswith(sysconfig.get_path("stdlib")):
        return True
    package = module.__name__.partition(".")[0]
    return (
        "dist-packages" in file
        or package in ("p2prl", "trl")
        or any(next(folder.glob(f"{package}-*.dist-info"), None) for folder in Path(file).parents)
    )


def literal_of(value: object) -> str | None:
    """Return source text for plain data. Sets are sorted, since their order differs between processes."""
    if type(value) in (bool, int, str, bytes, type(None)):
        return repr(value)
    if type(value) is float:
        return repr(value) if value - value == 0 else f'float("{value}")'  # inf and nan have no literal
    if type(value) is dict:
        pairs = [(literal_of(key), literal_of(inner)) for key, inner in value.items()]
        return None if any(None in pair for pair in pairs) else "{" + ", ".join(f"{a}: {b}" for a, b in pairs) + "}"
    if type(value) in (list, tuple, set, frozenset) and isinstance(value, list | tuple | set | frozenset):
        items = [text for text in map(literal_of, value) if text is not None]
        if len(items) < len(value):
            return None
        listed = f"[{', '.join(items if isinstance(value, list | tuple) else sorted(items))}]"
        return listed if isinstance(value, list) else f"{type(value).__name__}({listed})"
    return None
