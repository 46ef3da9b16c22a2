"""The turns with which `agent_check` tries an agent. Pure."""

import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from p2prl.environments.messages import RewardInput
from p2prl.founder_code.agents.echo import CALL_END, Message
from p2prl.founder_code.agents.habits import closing_tags
from p2prl.founder_code.messages import AgentTurn, Opened

MAX_OF_A_KIND = 6
MAX_MOVE_CHARACTERS = 40
_TEXT = "Let me see."
_VALUES = {"integer": 1, "number": 1, "boolean": True, "array": [], "object": {}}


class Script(NamedTuple):
    """The model's turns in one episode. They begin again after the last."""

    messages: Sequence[Message]

    @property
    def has_calls(self) -> bool:
        return any("tool_calls" in each for each in self.messages)

    def turn(self, number: int) -> AgentTurn:
        return AgentTurn(json.dumps({"role": "assistant", **self.messages[number % len(self.messages)]}))


def plain_scripts(opened: Opened, row: RewardInput) -> list[Script]:
    """One episode gets texts, and the other calls of the first tool, or the row's reference answer."""
    tools = json.loads(opened.tools_json)
    reference = str(json.loads(row.columns_json).get("reference", 1))
    return [_texts(_TEXT), Script([_calls(tools[:1])]) if tools else _texts(reference)]


def rare_scripts(opened: Opened, row: RewardInput, marks: Sequence[str], stop: Sequence[str]) -> list[Script]:
    """Add episodes with two calls in a turn, with text after each of the `marks`, and with the row's values as moves."""
    scripts = plain_scripts(opened, row)
    if tools := json.loads(opened.tools_json):
        scripts.append(Script([_calls(tools[:1], _TEXT), {"content": _TEXT}]))
        if CALL_END not in stop:
            scripts.append(Script([_calls([tools[0], tools[-1]]), {"content": _TEXT}]))
    all_marks = dict.fromkeys([*closing_tags(opened.messages_json), *marks])
    for mark in [each for each in all_marks if each != "</think>"][:MAX_OF_A_KIND]:
        action = f"<{mark[2:]}1{mark}" if mark.startswith("</") else f"{_TEXT}\n{mark}"
        scripts.append(_texts(_until(f"{action} I expect 1.", stop), _TEXT))
    moves = filter(None, map(_moves_in, json.loads(row.columns_json).values()))
    return scripts + [_texts(*each) for each in list(dict.fromkeys(moves))[-MAX_OF_A_KIND:]]


def _moves_in(value: object) -> tuple[str, ...]:
    """A game goes on only after a right move, which one of the row's columns may hold."""
    values = value if isinstance(value, list) else [value]
    are_moves = all(isinstance(each, str | int) and 0 < len(str(each)) <= MAX_MOVE_CHARACTERS for each in values)
    return tuple(map(str, values)) if are_moves else ()


def _until(text: str, stop: Sequence[str]) -> str:
    return text[: min((text.find(each) + len(each) for each in stop if each in text), default=None)]


def _texts(*texts: str) -> Script:
    return Script([{"content": text} for text in texts])


def _calls(tools: Sequence[Message], text: str = "") -> Message:
    return {"content": text, "tool_calls": [_call_of(tool["function"]) for tool in tools]}


def _call_of(tool: dict[str, Any]) -> Message:
    schema = tool.get("parameters", {})
    properties = schema.get("properties", {})
    arguments = {
        name: _VALUES.get(str(properties.get(name, {}).get("type")), "1") for name in schema.get("required", ())
    }
    return {"type": "function", "function": {"name": tool["name"], "arguments": arguments}}
