"""Convert the texts among a call's arguments to the types that its tool declares. Pure.

The values reach tools and rewards, which peers compare. So these rules, which give the results of transformers 5.19, must
not change.
"""

import contextlib
import json
import math
from collections.abc import Iterator, Sequence
from typing import Any

_WORDS: dict[str, dict[str, bool | None]] = {
    "boolean": {"true": True, "1": True, "false": False, "0": False},
    "null": {"null": None, "None": None},
}
_CONTAINERS = {"array": list, "object": dict}


def typed_arguments(name: str, arguments: Any, tools: Sequence[Any]) -> Any:
    """Whatever fits no declared type stays as it is. If two tools have this name, the last one counts."""
    if not isinstance(arguments, dict):
        return arguments
    functions = [_member(tool, "function", tool) for tool in tools]
    called = next((each for each in reversed(functions) if _member(each, "name") == name), None)
    properties = _member(_member(called, "parameters"), "properties")
    return {key: _typed(value, list(_declared(_member(properties, key)))) for key, value in arguments.items()}


def _member(value: Any, key: str, default: Any = None) -> Any:
    return value.get(key, default) if isinstance(value, dict) else default


def _declared(schema: Any) -> Iterator[str]:
    """Yield the names of a schema's types, in the order in which they are tried."""
    own = _member(schema, "type")
    yield from (each for each in (own if isinstance(own, list) else [own]) if isinstance(each, str))
    for choice in (*(_member(schema, "anyOf") or ()), *(_member(schema, "oneOf") or ())):
        yield from _declared(choice)
    if _member(schema, "nullable"):
        yield "null"


def _typed(value: Any, kinds: list[str]) -> Any:
    if isinstance(value, list) and "array" not in kinds:  # A parser may collect a repeated argument in a list.
        return [_first_reading(each, kinds) for each in value]
    return _first_reading(value, kinds)


def _first_reading(value: Any, kinds: list[str]) -> Any:
    """Any other type that fits goes before "string"."""
    for kind in kinds if isinstance(value, str) else ():
        with contextlib.suppress(ValueError, KeyError):
            return _read(value, kind)
    return value


def _read(text: str, kind: str) -> Any:
    """Raises ValueError or KeyError if the text is not of that type."""
    if kind in _WORDS:
        return _WORDS[kind][text.strip().lower() if kind == "boolean" else text.strip()]
    if kind in _CONTAINERS and isinstance(value := json.loads(text), _CONTAINERS[kind]):
        return value
    if kind == "integer":
        return int(text)
    if kind == "number" and math.isfinite(number := float(text)):
        return number if "." in text or not number.is_integer() else int(number)
    raise ValueError(kind)
