"""Read the messages and tools of other trainers' data, and give them the one form that chat templates take. Pure.

The forms are those of TRL, OpenAI, ShareGPT, LLaMA-Factory, ms-swift and axolotl. A message that has been read has a `role`
and text as `content`. An assistant's may have `tool_calls`, a `THOUGHT`, and the key `UNTRAINED`.
"""

import json
import re
from collections.abc import Iterator
from typing import Any

from p2prl.data.prompt_template import as_text, is_empty
from p2prl.errors import ConfigError

Turn = dict[str, Any]
THOUGHT = "reasoning_content"
UNTRAINED = "untrained"  # The model sees this reply, and does not imitate it.
PARTLY_MARKED = "mark only a part of a reply for training, so none of that reply is trained"

_CALL = "tool_call"  # as a role, and as the type of a part
_ROLES = {
    **dict.fromkeys(("system", "developer"), "system"),
    **dict.fromkeys(("user", "human"), "user"),
    **dict.fromkeys(("assistant", "gpt", "bot", "model"), "assistant"),
    **dict.fromkeys((_CALL, "function_call"), _CALL),
    **dict.fromkeys(("tool", "tool_response", "function", "function_response", "ipython"), "tool"),
    **dict.fromkeys(("observation", "observations"), "tool"),
}
_PARTS = {
    **dict.fromkeys(("text", "input_text", "output_text"), "text"),
    **dict.fromkeys(("thinking", "reasoning", "think"), THOUGHT),
    **dict.fromkeys((_CALL, "tool_use"), _CALL),
    "tool_result": "tool",
}
_BODIES = ("content", "value", "tool_calls", "function_call")
_THOUGHTS = (THOUGHT, "reasoning", "thinking")
_WEIGHTS = ("weight", "loss", "loss_scale", "loss_weight", "train", "training")
_SPANS = ("train_detail", "training_detail", "reasoning_train_detail", "reasoning_training_detail")  # axolotl's
_KNOWN_KEYS = frozenset({"role", "from", "id", "tool_call_id", *_BODIES, *_THOUGHTS, *_WEIGHTS, *_SPANS})
_PLAIN_PART_KEYS = frozenset({"type", "text", *_WEIGHTS})
_TEXT_KEYS = frozenset({*_PLAIN_PART_KEYS, "value", "content"})
_NUMBER = re.compile(r"\d+(\.\d*)?(e-\d+)?")
_MEDIA = re.compile("image|audio|video|file")
_ARGUMENTS = ("arguments", "parameters", "input", "args")
_CALL_KEYS = frozenset({"type", "id", "call_id", "index", "name", *_ARGUMENTS, *_WEIGHTS})
_TAGGED_CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)


def from_json(value: Any) -> Any:
    """Return the list or object that a text holds as JSON, and anything else as it is."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        return json.loads(value)
    except ValueError, RecursionError:
        return value


def with_system_role(chat: list[Any]) -> list[Any]:
    """Rename OpenAI's role `developer`, which chat templates know as `system`."""
    return [
        item | {"role": "system"} if isinstance(item, dict) and item.get("role") == "developer" else item
        for item in chat
    ]


def role_of(item: Any) -> str:
    """Return the role of a message; "" for any other value, such as {"from": "Oslo"} or {"role": "user", "age": 7}."""
    if not isinstance(item, dict) or item.keys().isdisjoint((*_BODIES, *_THOUGHTS)):
        return ""
    return "assistant" if (role := _given_role(item)) == _CALL else role


def _given_role(message: Turn) -> str:
    return _ROLES.get(str(message.get("role") or message.get("from")).lower().replace("-", "_"), "")


def read_chat(value: list[Any], where: str) -> list[Turn]:
    """Return the messages of a task's prompt or reference, which have neither thoughts nor marks."""
    chat = read_messages(value, where, [])
    for turn in chat:
        turn.pop(THOUGHT, None)
        turn.pop(UNTRAINED, None)
        for call in turn.get("tool_calls", ()):
            call["function"] = without_nulls(call["function"])
    return chat


def read_messages(value: list[Any], where: str, remarks: list[str]) -> list[Turn]:
    """`remarks` gets what is not kept, in words that follow "3 rows". Raises ConfigError."""
    items = enumerate(value, 1)
    return [turn for number, item in items for turn in _turns(item, f"message {number} in {where}", remarks)]


def _turns(item: Any, where: str, remarks: list[str]) -> Iterator[Turn]:
    """Yield the message, after the results of tools that are among its parts."""
    message = {key: value for key, value in item.items() if value is not None} if isinstance(item, dict) else {}
    role = _given_role(message)
    content = message.get("content", message.get("value"))
    calls = _as_list(from_json(message.get("tool_calls") or message.get("function_call") or []))
    thoughts = [message[key] for key in _THOUGHTS if message.get(key)][:1]
    if role == _CALL:
        content, written = _calls_of_role(content)
        role, calls = "assistant", written or calls or [None]
    elif role == "tool":
        content = _result_text(content)
    elif content is None and (calls or thoughts):
        content = ""
    elif role == "assistant" and content is not None and not any(map(_is_part, _as_list(content))):
        content = "" if content == [] and (calls or thoughts) else as_text(content)
    parts = [{"text": each} if isinstance(each, str) else each for each in _as_list(content)]
    if not role or not all(isinstance(part, dict) for part in parts):
        raise _no_message(where)
    thought_parts = thoughts[0] if thoughts and _are_texts(thoughts[0]) else []  # axolotl marks those too.
    thoughts = [_result_text(thought_parts)] if thought_parts else thoughts
    found: dict[str, list[Any]] = {"text": [], THOUGHT: thoughts, _CALL: calls, "tool": []}
    num_beside = len(calls)
    for part in parts:
        kind, value = _part(part, where)
        if kind == "text" and value.strip() and len(calls) > num_beside:
            remarks.append("have text after a call, which is moved before it")
        if kind == "text":
            unknown = (key for key, each in part.items() if key not in _TEXT_KEYS and not is_empty(each))
            remarks += (f"have the key {key[:50]!r} in a part of a message, which is not used" for key in unknown)
        found[kind].append(value)
    known = (*_KNOWN_KEYS, "name") if role == "tool" else _KNOWN_KEYS
    unknown = (key for key, value in message.items() if key not in known and not is_empty(value))
    remarks += (f"have the key {key[:50]!r} in a message, which is not used" for key in unknown)
    yield from found["tool"]
    turn: Turn = {"role": role, "content": "".join(found["text"])}
    if role == "tool":
        turn |= {key: str(message[key]) for key in ("name", "tool_call_id") if message.get(key)}
    if calls:
        turn |= {"role": "assistant", "tool_calls": [_call(each, where) for each in calls]}
    if turn["role"] != "assistant":
        if any(_weight(each) for each in (message, *parts)):
            remarks.append("mark a message for training that is not the assistant's, and only replies are trained")
    elif not _is_trained(message, [*thought_parts, *parts], turn["content"], remarks):
        turn[UNTRAINED] = True
    if turn["role"] == "assistant" and thoughts:
        turn[THOUGHT] = "\n\n".join(map(as_text, thoughts))
    if turn["content"] or not found["tool"]:
        yield turn


def _is_part(item: Any) -> bool:
    """Tell a part of a message from an item of a JSON reply, such as {"text": "Oslo", "type": "city"}."""
    if not isinstance(item, dict):
        return False
    given = without_nulls(item)
    if not (name := str(given.get("type", ""))):
        return "text" in given and given.keys() <= _PLAIN_PART_KEYS
    return name in _PARTS or name in given or name in ("refusal", "redacted_thinking") or bool(_MEDIA.search(name))


def _no_message(where: str) -> ConfigError:
    return ConfigError(f"{where} needs a role (system, user, assistant or tool) and text as content; correct it")


def _part(part: Turn, where: str) -> tuple[str, Any]:
    """Return the kind of a part of a message's content, and its value. `images.read_images` has made images text."""
    kind = _PARTS.get(name := str(part.get("type") or "text"))
    if kind is None:
        what = f"media of type {name!r}" if _MEDIA.search(name) else f"a part of type {name!r}"
        raise ConfigError(f"{where} holds {what}, which can't be trained on; remove that row")
    value = next((part[key] for key in (name, "text", "value", "content") if part.get(key) is not None), None)
    if kind == _CALL:
        return kind, part if value is None else from_json(value)
    if kind == "tool":
        named = {"tool_call_id": str(part["tool_use_id"])} if part.get("tool_use_id") else {}
        return kind, {"role": "tool", "content": _result_text(value), **named}
    if kind == THOUGHT and _are_texts(value):
        value = _result_text(value)
    if not isinstance(value, str):
        raise _no_message(where)
    return kind, value


def _are_texts(value: Any) -> bool:
    is_list = isinstance(value, list) and bool(value)
    return is_list and all(isinstance(part, dict) and part.get("type") == "text" for part in value)


def _result_text(content: Any) -> str:
    """A result may be any JSON value."""
    if _are_texts(content):
        return "".join(as_text(part.get("text") or part.get("value") or "") for part in content)
    return as_text(content)


def _weight(item: Turn) -> float | None:
    """Return the least weight that a message or a part is marked with."""
    marks = (str(each).strip().lower() for key in _WEIGHTS for each in _as_list(item.get(key)) if each is not None)
    words = {"true": 1.0, "yes": 1.0}
    weights = (float(mark) if _NUMBER.fullmatch(mark) else words.get(mark, 0.0) for mark in marks if mark)
    return min(weights, default=None)


def _is_trained(message: Turn, parts: list[Turn], text: str, remarks: list[str]) -> bool:
    if _weight(message) == 0:
        return False
    spans = [each for key in _SPANS for each in _as_list(message.get(key) or []) if isinstance(each, dict)]
    weights = {_weight(each) for each in (*spans, *(() if spans else parts))} or {None}
    ends = [(span.get("begin_offset"), span.get("end_offset")) for span in spans]
    covered = sum(end - begin + 1 for begin, end in ends if isinstance(begin, int) and isinstance(end, int))
    if spans and covered < len(text):
        weights.add(0)
    if 0 in weights:
        remarks += [PARTLY_MARKED] if len(weights) > 1 else []
        return False
    if (weights | {_weight(message)}) - {None, 1}:
        remarks.append("give a reply another weight than 0 or 1, and it is trained like any other")
    return True


def _calls_of_role(content: Any) -> tuple[str, list[Any]]:
    """Return the text and the calls of a message whose role says that it is a call. LLaMA-Factory's may have a thought."""
    if not isinstance(value := from_json(content), str):
        return "", _as_list(value or [])
    thought, mark, rest = value.rpartition("</think>")
    return tagged_calls(value) or (thought + mark, _as_list(from_json(rest)))


def tagged_calls(text: str) -> tuple[str, list[Turn]] | None:
    """Split a text that ends with calls in Hermes' tags into its beginning and those calls. None for any other text."""
    before, *pieces = _TAGGED_CALL.split(text)
    calls = [from_json(piece) for piece in pieces[::2]]
    if not calls or "".join(pieces[1::2]).strip() or not all(map(_function, calls)):
        return None
    return before.rstrip(), [_call(call, "a message") for call in calls]


def _call(call: Any, where: str) -> Turn:
    function = _function(call)
    if function is None:
        raise ConfigError(f'{where} has an unreadable tool call; write it like {{"name": "f", "arguments": {{}}}}')
    arguments = next(filter(None, map(function.get, _ARGUMENTS)), {})
    if function.keys().isdisjoint(_ARGUMENTS) and (others := without_nulls(function).keys() - _CALL_KEYS):
        raise ConfigError(f"{where} has a tool call with the key {min(others)[:50]!r}; put its values into `arguments`")
    if isinstance(arguments, str) and arguments.startswith('"'):  # They were encoded twice.
        arguments = inner[0] if isinstance(inner := from_json(f"[{arguments}]"), list) else arguments
    named = {"id": str(call["id"])} if call.get("id") else {}
    return {"type": "function", "function": {"name": function["name"], "arguments": from_json(arguments)}, **named}


def read_tools(value: Any) -> list[Turn] | None:
    """Return JSON schemas of functions; None if the value is something else."""
    value = from_json(value)
    functions = [] if is_empty(value) else [_function(from_json(each)) for each in _as_list(value)]
    return None if None in functions else [{"type": "function", "function": without_nulls(each)} for each in functions]


def _function(value: Any) -> Turn | None:
    function = (value.get("function") or value) if isinstance(value, dict) else None
    return function if isinstance(function, dict) and isinstance(function.get("name"), str) else None


def _as_list(value: Any) -> list[Any]:
    return value if isinstance(value, list) else [value]


def without_nulls(value: Any) -> Any:
    """Parquet gives each object the keys of all rows, with null for those that it lacks."""
    if not isinstance(value, dict):
        return value
    return {key: without_nulls(inner) for key, inner in value.items() if inner is not None}
