"""The JSON schema of a tool, from its type hints and docstring.

A schema is part of the prompt, whose tokens peers compare. So these rules, which give the results of transformers 5.19,
must not change, and neither must the order of the keys.
"""

import inspect
import json
import re
import sys
from collections.abc import Callable
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

Schema = dict[str, Any]
_SCALARS: dict[Any, str] = {str: "string", int: "integer", float: "number", bool: "boolean", NoneType: "null"}
_TYPE_NAMES = _SCALARS | {list: "array", tuple: "array"}
_SECTIONS = ("Args:", "Returns:", "Raises:")


def tool_schema(tool: Callable[..., Any]) -> Schema:
    """Raises ValueError with the reason, or whatever the evaluation of a type hint raises."""
    docstring = (inspect.getdoc(tool) or "").strip()
    if not inspect.getdoc(tool):
        raise ValueError("it has no docstring")
    hints = get_type_hints(tool)
    required = _required(tool)
    texts = _argument_texts(_section(docstring, "Args:") or "")
    properties = {name: _argument(name, hint, texts) for name, hint in hints.items() if name != "return"}
    function: Schema = {
        "name": getattr(tool, "__name__", "operation"),
        "description": _before(docstring, _SECTIONS),
        "parameters": {"type": "object", "properties": properties} | ({"required": required} if required else {}),
    }
    if "return" in hints:
        text = _section(docstring, "Returns:")
        function["return"] = _of_hint(hints["return"]) | ({} if text is None else {"description": text})
    return {"type": "function", "function": function}


def _required(tool: Callable[..., Any]) -> list[str]:
    """Return the arguments without a default. Only a leading `self` or `cls` may lack a type hint, and is left out."""
    names = []
    for position, parameter in enumerate(inspect.signature(tool).parameters.values()):
        if parameter.annotation is parameter.empty:
            if position or parameter.name not in ("self", "cls"):
                raise ValueError(f"its argument {parameter.name} has no type hint")
        elif parameter.default is parameter.empty:
            names.append(parameter.name)
    return names


def _before(text: str, headings: tuple[str, ...]) -> str:
    return re.split("|".join(headings), text, maxsplit=1)[0].strip()


def _section(docstring: str, heading: str) -> str | None:
    """Return the text from a heading on a line of its own up to a later heading, wherever that stands."""
    found = re.search(rf"\n\s*{heading}\n", docstring)
    return found and _before(docstring[found.end() :], _SECTIONS[_SECTIONS.index(heading) + 1 :])


def _argument_texts(section: str) -> dict[str, str]:
    """A word and a colon begin an entry at any indentation, unless the entry before has no text yet."""
    entries: dict[str, list[str]] = {}
    lines = None
    for line in map(str.strip, section.split("\n")):
        text = line
        if lines != [] and (start := re.match(r"(\w+):\s*", line)):
            lines = entries[start[1]] = []
            text = line[start.end() :]
        if text and lines is not None:
            lines.append(text)
    return {name: " ".join(parts) for name, parts in entries.items()}


def _argument(name: str, hint: Any, texts: dict[str, str]) -> Schema:
    schema = _of_hint(hint)
    if name not in texts:
        raise ValueError(f"its docstring has no line '{name}: ...' under Args")
    text = texts[name]
    opening = re.search(r"(?i)\(choices:", text)
    if opening and text.endswith(")"):
        choices = json.loads(text[opening.end() : -1].lstrip())
        schema["enum"] = [each.strip() if isinstance(each, str) else each for each in choices]
        text = text[: opening.start()].rstrip()
    return schema | {"description": text}


def _of_hint(hint: Any) -> Schema:
    container = get_origin(hint)
    parts = get_args(hint)
    if container is None:
        return _of_class(hint)
    if container in (Union, UnionType):
        choices = [_of_hint(part) for part in parts if part is not NoneType]
        return _one_of(choices) | ({"nullable": True} if NoneType in parts else {})
    if container is Literal and parts and all(type(part) in _SCALARS for part in parts):
        return _typed([_SCALARS[type(part)] for part in parts]) | {"enum": list(parts)}
    if container in (list, tuple) and not parts:
        return {"type": "array"}
    if container is list:
        return {"type": "array", "items": _of_hint(parts[0])}
    if container is tuple and len(parts) > 1 and Ellipsis not in parts:
        return {"type": "array", "prefixItems": list(map(_of_hint, parts))}
    if container is dict:
        return {"type": "object"} | ({"additionalProperties": _of_hint(parts[1])} if len(parts) == 2 else {})
    raise ValueError(f"the type hint {hint} has no JSON schema; use one like str, int, list[str] or dict[str, int]")


def _of_class(hint: Any) -> Schema:
    if hint is Any:
        return {}
    pillow = sys.modules.get("PIL.Image")
    return {"type": "image" if pillow and hint is pillow.Image else _TYPE_NAMES.get(hint, "object")}


def _one_of(choices: list[Schema]) -> Schema:
    if len(choices) == 1:
        return choices[0]
    names = [each["type"] for each in choices if list(each) == ["type"] and isinstance(each["type"], str)]
    return _typed(sorted(names)) if len(names) == len(choices) else {"anyOf": choices}


def _typed(names: list[str]) -> Schema:
    distinct = list(dict.fromkeys(names))
    return {"type": distinct if len(distinct) > 1 else distinct[0]}
