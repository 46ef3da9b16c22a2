"""Stand-ins for the columns that a founder's data has and members don't get. Code may pass one on, but not look at it."""

from collections.abc import Callable
from typing import Any, NoReturn

from p2prl.errors import ConfigError

_BINARY = ("add", "sub", "mul", "truediv", "floordiv", "mod", "pow", "and", "or", "xor")
_OPERATIONS = (
    *("str", "format", "bool", "int", "float", "index", "hash", "len", "iter", "contains", "getitem", "call"),
    *("eq", "ne", "lt", "le", "gt", "ge", "abs", "neg", "round", "fspath", *_BINARY, *(f"r{name}" for name in _BINARY)),
)


class Withheld:
    """The base of all stand-ins. Test for it with `is_withheld`, since `isinstance` looks at its argument."""


def label(column: str) -> str:
    """Return the words by which every error names a withheld column."""
    return f"the withheld column {column[:60]!r}"


def refusal(column: str) -> str:
    return f"the code reads {label(column)}. To send it to members, its founder lists it with --param columns=[...]"


def is_withheld(value: object) -> bool:
    return issubclass(type(value), Withheld)


def stand_in(column: str, on_read: Callable[[str], object]) -> Withheld:
    """Every use but `repr` raises ConfigError. `on_read` hears of it too, since the code may catch that."""

    def refuse(*args: object) -> NoReturn:
        on_read(column)
        raise ConfigError(refusal(column))

    def attribute(self: Withheld, name: str) -> Any:
        return (lambda memo: self) if name == "__deepcopy__" else refuse()

    methods: dict[str, Any] = {f"__{name}__": refuse for name in _OPERATIONS} | {"__getattribute__": attribute}
    methods["__repr__"] = lambda self: f"<{label(column)}>"  # To print a whole row is no reason to send all of it.
    return type(label(column), (Withheld,), methods)()  # A TypeError of a built-in function shows the type's name.
