"""The grader `json`, which compares JSON by value, and tool calls by their names and arguments."""

import json
import re
from collections import Counter
from collections.abc import Hashable, Iterator
from typing import Any

from p2prl.environments.graders.text import Exact, verdict

MAX_CHARACTERS = 2**16  # at the end of a completion
MAX_BRACKETS = 800
MAX_JSON_DEPTH = 64
_OPENING = re.compile(r"[\[{]")


class Json(Exact):
    """Compares the completion's last JSON value. If the reference is tool calls, it compares all calls, in any order.

    A reference that is no JSON, such as a reply without a call, is compared as text.
    """

    def grade(self, gold: str, answer: str) -> tuple[float, str]:
        try:
            wanted = json.loads(gold)
        except ValueError, RecursionError:
            return super().grade(gold, answer)
        try:
            values = list(_json_values(answer[-MAX_CHARACTERS:])) or [json.loads(answer[-MAX_CHARACTERS:])]
            if calls := _calls(wanted):
                return verdict(sum(map(_calls, values), Counter()) == calls, gold)
            alike = [value for value in values if type(value) is type(wanted)] or values  # not a footnote, like [1]
            return verdict(_comparable(alike[-1]) == _comparable(wanted), gold)
        except ValueError, RecursionError:
            return 0.0, "no valid JSON in the answer"


def _json_values(answer: str) -> Iterator[Any]:
    # Where the decoder runs out of stack depends on Python's version, and rewards must not.
    if len(_OPENING.findall(answer)) > MAX_BRACKETS:
        raise ValueError("too many brackets")
    decoder = json.JSONDecoder()
    at = 0
    while opening := _OPENING.search(answer, at):
        at = opening.start()
        try:
            value, at = decoder.raw_decode(answer, at)
        except json.JSONDecodeError:
            at += 1
        else:
            yield value


def _comparable(value: Any, depth: int = 0) -> Hashable:
    """1 equals 1.0, but not true."""
    if depth > MAX_JSON_DEPTH:
        raise ValueError("nested too deeply")
    if isinstance(value, dict):
        return frozenset((key, _comparable(inner, depth + 1)) for key, inner in value.items())
    if isinstance(value, list):
        return tuple(_comparable(inner, depth + 1) for inner in value)
    return (bool, value) if isinstance(value, bool) else value


def _calls(value: Any) -> Counter[Hashable]:
    """Return the tool calls that a value consists of; none if it is anything else."""
    calls = Counter[Hashable]()
    for item in value if isinstance(value, list) else [value]:
        call = item.get("function", item) if isinstance(item, dict) else None
        keys = call.keys() - {"id", "type"} if isinstance(call, dict) else set()
        if call is None or keys not in ({"name", "arguments"}, {"name", "parameters"}):
            return Counter()
        arguments = call.get("arguments", call.get("parameters"))
        if isinstance(arguments, str) and arguments.startswith("{"):
            arguments = json.loads(arguments)
        calls[_comparable([call["name"], arguments])] += 1
    return calls
