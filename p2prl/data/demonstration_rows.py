"""Make demonstrations of a user's rows, which have TRL's columns, or those of the task and a completion. Pure.

`where` names a row in error messages.
"""

import re
from collections.abc import Mapping
from typing import Any

from p2prl.data.chats import Turn, from_json, read_chat, read_tools, with_system_role
from p2prl.data.demonstrations import Demonstration
from p2prl.data.guesses import Guesses
from p2prl.data.layout import ANSWERS, PROMPTS, SYSTEMS, first_column, recognise, with_derived
from p2prl.data.prompt_template import MISSING, as_text, fields, is_chat, is_empty, lookup, render
from p2prl.errors import ConfigError

# A worked solution comes before a bare answer.
COMPLETIONS = ("completion", "response", "output", "chosen", "solution", *ANSWERS)
CHATS = ("messages", "conversations", "chosen")
THOUGHT = "reasoning_content"
_THOUGHT_KEYS = (THOUGHT, "reasoning", "thinking")


def completion_column(columns: Mapping[str, Any], template: str) -> str:
    """Return the column of completions; "" if the row has none, or is a whole chat."""
    shown = {name.lower() for name in fields(template)}
    name = first_column(columns, CHATS)
    chat = _as_chat(lookup(columns, name), "a row")
    lacks_prompt = chat and name.lower() == "chosen" and chat[0]["role"] == "assistant"
    if chat and chat[-1]["role"] != "user" and not lacks_prompt:
        return ""
    return first_column(columns, (name for name in COMPLETIONS if name not in shown))


def is_marked_bad(columns: Mapping[str, Any], template: str) -> bool:
    """Whether the column `label` rejects the row's completion, as in TRL's unpaired preferences.

    A label that the completion states is the task's answer instead, as in a classification.
    """
    label = as_text(value).strip().lower() if (value := lookup(columns, "label")) is not MISSING else ""
    name = completion_column(columns, template)
    if label not in ("false", "0") or name.lower() == "label":
        return False
    if name and as_text(lookup(columns, name)).strip(" .\n").lower() == label:
        return False
    return label == "false" or name.lower() in ("completion", "")


def read_demonstration(columns: Mapping[str, Any], template: str, where: str) -> Demonstration:
    """`template` is that of the task's prompts, if it has one. Raises ConfigError."""
    if name := completion_column(columns, template):
        prompt = _prompt({key: value for key, value in columns.items() if key != name}, template, where)
        value = lookup(columns, name)
        if name.lower() in ANSWERS and isinstance(value, list) and value and not is_chat(value):
            value = value[0]  # Each of several references is right.
        completion = read_completion(value, f"column {name!r} of {where}")
        if completion[: len(prompt)] == prompt:
            completion = completion[len(prompt) :]
        if not is_empty(thought := lookup(columns, THOUGHT)) and completion:
            completion[-1].setdefault(THOUGHT, as_text(thought))
    else:
        cells = (from_json(lookup(columns, first_column(columns, [each]))) for each in (*CHATS, *PROMPTS))
        cell = next(filter(is_chat, cells), [])
        chat = _as_chat(cell, where)
        if not (first := _first_reply(chat, [turn.get("weight") for turn in cell])):
            raise ConfigError(
                f"{where} has the columns {', '.join(columns)}, and no reply in any. Name the column of replies completion, "
                "or give a chat in the column messages"
            )
        prompt = _in_template(chat[:first], template)
        completion = chat[first:]
    system = lookup(columns, first_column(columns, SYSTEMS))
    if not is_empty(system) and prompt[0]["role"] != "system":
        prompt.insert(0, {"role": "system", "content": as_text(system)})
    tools = None if "tools" in fields(template) else read_tools(lookup(columns, "tools"))
    return checked(Demonstration(prompt, completion, tools or []), where)


def _first_reply(chat: list[Turn], weights: list[Any]) -> int:
    """Return where training begins, or 0: after a greeting, and after the turns that OpenAI's `weight` excludes."""
    roles = [turn["role"] for turn in chat]
    excluded = [number for number, weight in enumerate(weights) if weight == 0 and roles[number] == "assistant"]
    after = max([roles.index("user") if "user" in roles else 0, *excluded])
    return next((number for number in range(after + 1, len(chat)) if roles[number] == "assistant"), 0)


def read_completion(value: Any, where: str) -> list[Turn]:
    if is_empty(value):
        raise ConfigError(f"{where} is empty; fill it or remove the row")
    is_message = isinstance(value, dict) and "role" in value
    return _as_chat([value] if is_message else value, where) or [{"role": "assistant", "content": as_text(value)}]


def checked(demonstration: Demonstration, where: str) -> Demonstration:
    """Drop what follows the assistant's last turn, and name the tool of each result. Raises ConfigError."""
    turns = list(demonstration.completion)
    while turns and turns[-1]["role"] != "assistant":
        turns.pop()
    if not turns or turns[0]["role"] != "assistant":
        raise ConfigError(f"the completion of {where} does not begin with a message of the assistant; correct it")
    if not any(turn["role"] == "user" for turn in demonstration.prompt):
        raise ConfigError(f"the prompt of {where} has no message of the user; correct it")
    named: list[Turn] = []
    unanswered: list[Turn] = []
    for turn in turns:
        if turn["role"] == "system" or (named and turn["role"] == named[-1]["role"] == "assistant"):
            raise ConfigError(f"the completion of {where} has a {turn['role']} message out of turn; correct it")
        if turn["role"] == "assistant":
            unanswered = list(turn.get("tool_calls", ()))
            if is_empty(turn["content"]) and not unanswered:
                raise ConfigError(f"the assistant says nothing in a turn of {where}; fill it or remove the row")
        elif turn["role"] == "tool":
            if not unanswered:
                raise ConfigError(f"{where} has the result of a tool without its call; correct it")
            call = next((each for each in unanswered if each.get("id", "") == turn.get("tool_call_id")), unanswered[0])
            unanswered.remove(call)
            turn = {"role": "tool", "name": call["function"]["name"], "content": turn["content"]}
        named.append(turn)
    return Demonstration(demonstration.prompt, named, demonstration.tools)


def _as_chat(value: Any, where: str) -> list[Turn]:
    """Return the messages in a cell, with their thoughts; none if it holds something else."""
    value = from_json(value)
    if not is_chat(value):
        return []
    chat = read_chat(with_system_role(value), where)
    for turn, given in zip(chat, value, strict=True):
        thought = next(filter(None, map(given.get, _THOUGHT_KEYS)), None)
        if turn["role"] == "assistant" and isinstance(thought, str):
            turn[THOUGHT] = thought
    return chat


def _prompt(columns: dict[str, Any], template: str, where: str) -> list[Turn]:
    if chat := _as_chat(lookup(columns, first_column(columns, PROMPTS)), where):
        return _in_template(chat, template)
    if template:
        layout = recognise(columns, where, Guesses(), template, has_reward=True)
        derived = with_derived(layout, columns)
        lacking = [name for name in fields(layout.template) if lookup(derived, name) in (MISSING, "")]
        if not lacking:
            return list(render(layout.template, derived, where))
        if len(lacking) < len(set(fields(layout.template))):
            raise ConfigError(f"{where} has no {' and no '.join(lacking)}, which the task's prompts have; add that")
    if not first_column(columns, PROMPTS):
        wanted = " and ".join(fields(template)) or "prompt"
        raise ConfigError(f"{where} has no prompt in its columns {', '.join(columns)}; give it {wanted}")
    layout = recognise(columns, where, Guesses(), has_reward=True)
    return _in_template(list(render(layout.template, with_derived(layout, columns), where)), template)


def _in_template(prompt: list[Turn], template: str) -> list[Turn]:
    """Put the task's own words around a bare question, as workers will see them."""
    names = fields(template)
    if len(names) != 1 or prompt[-1]["role"] != "user":
        return prompt
    before, after = re.split(re.escape(f"{{{names[0]}}}"), template, maxsplit=1)
    text = prompt[-1]["content"]
    if text.startswith(before) and text.endswith(after):
        return prompt
    pattern = rf"\s*{re.escape(before.strip())}(.*){re.escape(after.strip())}\s*"
    if worded := re.fullmatch(pattern, text, re.DOTALL | re.IGNORECASE):
        text = worded[1].strip()
    return [*prompt[:-1], {"role": "user", "content": before + text + after}]
