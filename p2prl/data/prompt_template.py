"""Make a row's prompt from a template like "{question}\\n{choices}". Pure.

Peers compare the tokens of prompts, so `render` must give the same for a row on all members of a swarm.
`where` names a row in error messages.
"""

import json
import re
from collections.abc import Mapping, Sequence
from string import ascii_uppercase
from typing import Any

from p2prl.errors import ConfigError

Message = dict[str, str]
MAX_PROMPT_CHARACTERS = 2**17
MISSING: Any = object()
# Braces after a LaTeX command are text: \boxed{}, \boxed{answer}.
_FIELD = re.compile(r"\\[A-Za-z]+(?:\{[^{}]*\})+|\{([^\W\d][\w .-]*)\}")
_ROLES = {"system": "system", "user": "user", "human": "user", "assistant": "assistant", "gpt": "assistant"}


def fields(template: str) -> list[str]:
    """Return the columns that a template names."""
    return [name for name in _FIELD.findall(template) if name]


def has_own_words(template: str) -> bool:
    """Whether a template adds any text to the values of its columns."""
    return bool(_FIELD.sub(lambda match: "" if match[1] else match[0], template).strip())


def lookup(columns: Mapping[str, Any], name: str) -> Any:
    """Return the value of a column in any case, or of a nested one like reward_model.ground_truth; else MISSING."""
    if name in columns:
        return columns[name]
    wanted = name.casefold()
    for key, value in columns.items():
        if key.casefold() == wanted:
            return value
        if isinstance(value, dict) and wanted.startswith(f"{key.casefold()}."):
            return lookup(value, name[len(key) + 1 :])
    return MISSING


def is_empty(value: Any) -> bool:
    return value is None or value is MISSING or value in ([], {}) or (isinstance(value, str) and not value.strip())


def as_text(value: Any) -> str:
    """Return a value as a person writes it: true, 42 for 42.0."""
    if isinstance(value, float) and value.is_integer() and abs(value) < 1e15:
        return str(int(value))
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def is_chat(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and isinstance(value[0], dict) and _role_key(value[0]) != ""


def _role_key(message: Mapping[str, Any]) -> str:
    return next((key for key in ("role", "from") if key in message), "")


def messages_of(value: list[Any], where: str) -> list[Message]:
    """Return a chat in the form of chat templates, from that form or ShareGPT's."""
    messages = []
    for number, item in enumerate(value, 1):
        message = item if isinstance(item, dict) else {}
        role = _ROLES.get(str(message.get(_role_key(message))).lower())
        content = message.get("content", message.get("value"))
        if isinstance(content, list) and all(isinstance(part, dict) and "text" in part for part in content):
            content = "".join(str(part["text"]) for part in content)
        if role is None or not isinstance(content, str):
            raise ConfigError(
                f"message {number} in {where} needs a role (system, user or assistant) and text as content; correct it"
            )
        messages.append({"role": role, "content": content})
    return messages


def options_of(value: Any) -> list[str] | None:
    """Return the options of a multiple-choice question: MMLU's list, ARC's {"text": [...]}, or {"A": ..., "B": ...}."""
    if isinstance(value, dict):
        is_lettered = "".join(value).upper() == ascii_uppercase[: len(value)]
        value = list(value.values()) if is_lettered else value.get("text")
    if not isinstance(value, list):
        return None
    texts = [item.get("text") if isinstance(item, dict) else item for item in value]
    return None if any(text is None or isinstance(text, list | dict) for text in texts) else list(map(as_text, texts))


def render(template: str, columns: Mapping[str, Any], where: str) -> list[Message]:
    """Return the prompt as messages. Of a column that holds a chat, the template takes the last user message."""
    earlier: list[Message] = []

    def fill(match: re.Match[str]) -> str:
        name = match[1]
        if not name:
            return match[0]
        value = lookup(columns, name)
        if value is MISSING:
            raise ConfigError(
                f"{where} has no column {name!r}; it has {', '.join(columns)}. Correct the row or template"
            )
        if is_empty(value):
            raise ConfigError(f"{where} has nothing in column {name!r}; fill it or remove the row")
        if is_chat(value):
            chat = messages_of(value, where)
            chat = chat[:-1] if chat[-1]["role"] == "assistant" else chat  # that is the reference answer
            if not chat or chat[-1]["role"] != "user" or is_empty(chat[-1]["content"]):
                raise ConfigError(f"the chat in column {name!r} of {where} must end with a user's message; correct it")
            earlier.extend(chat[:-1])
            return chat[-1]["content"]
        return _lettered(value, name, where) if isinstance(value, list | dict) else as_text(value)

    text = _FIELD.sub(fill, template)
    messages = [*earlier, {"role": "user", "content": text}]
    if (size := sum(len(message["content"]) for message in messages)) > MAX_PROMPT_CHARACTERS:
        raise ConfigError(
            f"the prompt of {where} has {size:,} characters, and {MAX_PROMPT_CHARACTERS:,} fit; shorten it"
        )
    return messages


def _lettered(value: Any, name: str, where: str) -> str:
    options = options_of(value)
    if options is None or len(options) > len(ascii_uppercase):
        raise ConfigError(
            f"column {name!r} of {where} is neither text, a chat nor a list of up to 26 choices; name a part of it in the "
            f"template, like {{{name}.text}}"
        )
    return "\n".join(f"{letter}. {option}" for letter, option in zip(ascii_uppercase, options, strict=False))


def transcript(messages: list[Message]) -> str:
    """Return a prompt for people to read: one user message as it is, a chat with its roles."""
    if len(messages) == 1:
        return messages[0]["content"]
    return "\n".join(f"{message['role']}: {message['content']}" for message in messages)


def with_preamble(preamble: Sequence[Message], messages: list[Message]) -> list[Message]:
    """Put the recipe's few-shot turns after the system prompt: the recipe's, else the row's."""
    own_system = [message for message in messages[:1] if message["role"] == "system"]
    has_system = bool(preamble) and preamble[0]["role"] == "system"
    return [*([] if has_system else own_system), *preamble, *messages[len(own_system) :]]
