"""Read chats with tool calls, in OpenAI's or ShareGPT's form, and columns of tools, as chat templates take them. Pure."""

import json
from typing import Any

from p2prl.data.prompt_template import as_text, is_empty, messages_of
from p2prl.errors import ConfigError

Turn = dict[str, Any]
_RESULTS = ("tool", "function", "observation", "ipython", "function_response")


def from_json(value: Any) -> Any:
    """Return the list or object that a text holds as JSON, and anything else as it is."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        return json.loads(value)
    except (ValueError, RecursionError):
        return value


def with_system_role(chat: list[Any]) -> list[Any]:
    """Rename OpenAI's role `developer`, which chat templates know as `system`."""
    return [
        item | {"role": "system"} if isinstance(item, dict) and item.get("role") == "developer" else item
        for item in chat
    ]


def read_chat(value: list[Any], where: str) -> list[Turn]:
    """Return messages with a role and text. An assistant's may have `tool_calls`, and their results have the role `tool`."""
    return [_turn(item, f"message {number} in {where}") for number, item in enumerate(value, 1)]


def _turn(item: Any, where: str) -> Turn:
    message = item if isinstance(item, dict) else {}
    role = str(message.get("role", message.get("from"))).lower()
    content = message.get("content", message.get("value"))
    if role in _RESULTS:
        names = {key: str(message[key]) for key in ("name", "tool_call_id") if message.get(key)}
        return {"role": "tool", "content": as_text(content), **names}
    is_call = role in ("function_call", "tool_call")
    if calls := from_json(content if is_call else message.get("tool_calls") or message.get("function_call")):
        text = content if isinstance(content, str) and not is_call else ""
        return {"role": "assistant", "content": text, "tool_calls": [_call(each, where) for each in _as_list(calls)]}
    if any(isinstance(part, dict) and part.get("type", "text") != "text" for part in _as_list(content)):
        raise ConfigError(f"{where} holds an image or other media, which are not supported; remove that row")
    try:
        return messages_of([item], where)[0]
    except ConfigError:
        raise ConfigError(
            f"{where} needs a role (system, user, assistant or tool) and text as content; correct it"
        ) from None


def _call(call: Any, where: str) -> Turn:
    function = _function(call)
    if function is None:
        raise ConfigError(f'{where} has an unreadable tool call; write it like {{"name": "f", "arguments": {{}}}}')
    arguments = from_json(function.get("arguments") or function.get("parameters") or {})
    named = {"id": str(call["id"])} if call.get("id") else {}
    return {"type": "function", "function": {"name": function["name"], "arguments": _without_nulls(arguments)}, **named}


def read_tools(value: Any) -> list[Turn] | None:
    """Return JSON schemas of functions; None if the value is something else."""
    value = from_json(value)
    functions = [] if is_empty(value) else [_function(from_json(each)) for each in _as_list(value)]
    return None if None in functions else [{"type": "function", "function": _without_nulls(each)} for each in functions]


def _function(value: Any) -> Turn | None:
    function = (value.get("function") or value) if isinstance(value, dict) else None
    return function if isinstance(function, dict) and isinstance(function.get("name"), str) else None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def _without_nulls(value: Any) -> Any:
    """Parquet gives each object the keys of all rows, with null for those that it lacks."""
    if not isinstance(value, dict):
        return value
    return {key: _without_nulls(inner) for key, inner in value.items() if inner is not None}
