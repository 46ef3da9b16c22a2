"""Join the messages of a demonstration into the turns that a model would take, and check their order. Pure.

`remarks` gets what is changed or not kept, in words that follow "3 rows".
"""

import copy
import itertools
import json
import re
from collections.abc import Sequence
from typing import Any

from p2prl.data.chats import PARTLY_MARKED, THOUGHT, UNTRAINED, Turn, read_messages, tagged_calls, without_nulls
from p2prl.data.demonstrations import Demonstration, trained_turns
from p2prl.data.prompt_template import is_empty
from p2prl.errors import ConfigError

ROW = "the row"  # Errors name no row, so that those of one cause can be counted.
_TAGGED_RESULT = re.compile(r"<tool_response>\n?(.*?)\n?</tool_response>", re.DOTALL)


def read_turns(messages: list[Any], tools: Sequence[Turn], remarks: list[str]) -> list[Turn]:
    """Raises ConfigError."""
    chat = read_messages(_without_padding(messages, tools, remarks), ROW, remarks)
    has_tools = bool(tools) or any(turn["role"] == "tool" for turn in chat)
    turns: list[Turn] = []
    for turn in chat:
        before = turns[-1] if turns else {"role": ""}
        if turn["role"] == "assistant" and has_tools and (tagged := tagged_calls(turn["content"])):
            turn |= {"content": tagged[0], "tool_calls": turn.get("tool_calls") or tagged[1]}
        if turn["role"] == "tool":
            turns += _untagged(turn)
        elif turn["role"] == before["role"] == "assistant" and _continues(before, turn):
            turns[-1] = _joined(before, turn, remarks)
        else:
            turns.append(turn)
    return turns


def _without_padding(messages: list[Any], tools: Sequence[Turn], remarks: list[str]) -> list[Any]:
    """Remove the null arguments that a table may have added, which gives every object the keys of all rows.

    A null is meant if the messages differ in their keys, if the arguments are a JSON text, or if the schema asks for it.
    """
    if not all(isinstance(each, dict) and each.keys() == messages[0].keys() for each in messages):
        return messages
    if not any(isinstance(each.get("tool_calls"), list) for each in messages):
        return messages
    messages = copy.deepcopy(messages)
    schemas = {tool["function"]["name"]: tool["function"].get("parameters") for tool in tools}
    calls = (call for each in messages for call in each["tool_calls"] or () if isinstance(call, dict))
    for function in (call.get("function") or call for call in calls):
        if isinstance(function, dict) and isinstance(arguments := function.get("arguments"), dict):
            schema = schemas.get(str(function.get("name")))
            kept = {key: value for key, value in arguments.items() if value is not None or _takes_null(schema, key)}
            function["arguments"] = {key: without_nulls(value) for key, value in kept.items()}
            if function["arguments"] != arguments:
                remarks.append(
                    "have null arguments, which are left out, since tables pad objects with those. To keep them, write "
                    "the arguments as a JSON text"
                )
    return messages


def _takes_null(schema: Any, key: str) -> bool:
    properties = schema.get("properties") if isinstance(schema, dict) else None
    return isinstance(properties, dict) and bool(re.search('"null"|"nullable": true', json.dumps(properties.get(key))))


def _untagged(result: Turn) -> list[Turn]:
    """Hermes' data has the tags around each result, which the chat template would add again."""
    pieces = _TAGGED_RESULT.split(result["content"])
    if len(pieces) == 1 or "".join(pieces[::2]).strip():
        return [result]
    return [result | {"content": text} for text in pieces[1::2]]


def _continues(before: Turn, turn: Turn) -> bool:
    """ms-swift gives each call a message of its own, and some data gives one to the thought."""
    is_only_calls = "tool_calls" in turn and is_empty(turn["content"]) and THOUGHT not in turn
    is_only_thought = THOUGHT in before and is_empty(before["content"]) and "tool_calls" not in before
    return is_only_calls or (is_only_thought and THOUGHT not in turn)


def _joined(before: Turn, turn: Turn, remarks: list[str]) -> Turn:
    """The mark of the first of several calls holds for all of them, as in ms-swift."""
    if (UNTRAINED in before) != (UNTRAINED in turn) and not (UNTRAINED in before and "tool_calls" in before):
        remarks.append(PARTLY_MARKED)
    calls = [*before.get("tool_calls", ()), *turn.get("tool_calls", ())]
    return before | turn | {"content": before["content"] + turn["content"]} | ({"tool_calls": calls} if calls else {})


def first_reply(chat: Sequence[Turn]) -> int:
    """Return the place of the first reply to the user, or the chat's length. A greeting before it is not trained."""
    roles = [turn["role"] for turn in chat]
    asked = roles.index("user") if "user" in roles else 0
    return next((number for number in range(asked + 1, len(chat)) if roles[number] == "assistant"), len(chat))


def demonstration_of(
    prompt: list[Turn], completion: list[Turn], tools: list[Turn], remarks: list[str]
) -> Demonstration:
    """Return the turns from the first trained reply to the last one as the completion. Raises ConfigError."""
    if not completion or completion[0]["role"] != "assistant":
        raise ConfigError(f"the completion of {ROW} does not begin with a message of the assistant; correct it")
    if not any(turn["role"] == "user" for turn in prompt):
        raise ConfigError(f"the prompt of {ROW} has no message of the user; correct it")
    trained = trained_turns(completion)
    if not trained:
        raise ConfigError(f"{ROW} has no reply that is marked for training as a whole")
    if completion[-1]["role"] == "user":
        remarks.append("end with a message of the user, which has no reply to train on")
    seen = [{key: turn[key] for key in turn if key != UNTRAINED} for turn in (*prompt, *completion[: trained[0]])]
    return Demonstration(seen, _in_order(completion[trained[0] : trained[-1] + 1]), tools)


def _in_order(turns: list[Turn]) -> list[Turn]:
    """Check that the turns could have been played, and give results the names and the order of their calls."""
    named: list[Turn] = []
    unanswered: dict[int, Turn] = {}
    results: dict[int, Turn] = {}  # of the last reply's calls, by their numbers
    for turn in turns:
        if turn["role"] == "system" or (named and turn["role"] == named[-1]["role"] == "assistant"):
            raise ConfigError(f"the completion of {ROW} has a message of the {turn['role']} out of turn; correct it")
        if turn["role"] == "assistant":
            unanswered = dict(enumerate(turn.get("tool_calls", ())))
            if UNTRAINED not in turn:
                _check_reply(turn)
        elif turn["role"] == "tool":
            if not unanswered:
                raise ConfigError(f"{ROW} has the result of a tool without its call; correct it")
            by_id = (place for place, call in unanswered.items() if call.get("id", "") == turn.get("tool_call_id"))
            by_name = (place for place, call in unanswered.items() if call["function"]["name"] == turn.get("name"))
            number = next(itertools.chain(by_id, by_name, unanswered))
            del named[len(named) - len(results) :]
            name = unanswered.pop(number)["function"]["name"]
            results[number] = {"role": "tool", "name": name, "content": turn["content"]}
            named += (results[place] for place in sorted(results))
            continue
        results = {}
        named.append(turn)
    return named


def _check_reply(turn: Turn) -> None:
    calls = turn.get("tool_calls", ())
    if is_empty(turn["content"]) and not calls:
        raise ConfigError(f"the assistant says nothing in a turn of {ROW}; fill it or remove the row")
    if not all(isinstance(call["function"]["arguments"], dict) for call in calls):
        raise ConfigError(f"the arguments of a call in {ROW} are not a JSON object; correct them")
