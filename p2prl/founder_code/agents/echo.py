"""Compare the model's turn with its echo, which is the copy in an agent's next request. Pure.

Training keeps the sampled tokens. So an echo may leave out only what a server would not have shown or sampled.
"""

import json
import re
import shlex
from collections.abc import Sequence
from typing import Any

Message = dict[str, Any]
CALL_END = "</tool_call>"
ONE_CALL = f"Set sampling.stop='[\"{CALL_END}\"]', or the model's own end of a call, so that a turn has only one"
_THOUGHT = re.compile(r"\A.*</think>|\A\s*<think>.*", re.DOTALL)
_LAST_MARK = re.compile(r"(</[\w-]{1,30}>|\[/\w{1,30}\]|```)\Z")
_NEXT_MARK = re.compile(r"\s*(</?[\w-]{1,30}>|\[/?\w{1,30}\]|[A-Z][\w ]{0,20}:)|[ \t]*(\n\n?)")


def as_line(message: Message | None) -> str:
    if message is None:
        return ""
    calls = (json.dumps(call["function"], sort_keys=True) for call in message.get("tool_calls", ()))
    return " ".join((f"{message['role']}:", message["content"], *calls))


def is_same(echo: Message, turn: Message) -> bool:
    """Spaces don't count."""
    return _squeezed(as_line(echo)) == _squeezed(as_line(turn))


def is_fair_trim(echo: Message, turn: Message, stop: Sequence[str]) -> bool:
    """Whether the echo differs only in the thought, or ends at a stop string, whose last token may hold more text."""
    text = turn["content"]
    cuts = [text[: place + kept] for each in stop if (place := text.find(each)) >= 0 for kept in (0, len(each))]
    bare = echo | {"content": _THOUGHT.sub("", echo["content"])}
    return any(is_same(bare, turn | {"content": _THOUGHT.sub("", each)}) for each in (text, *cuts))


def describe_trim(echo: Message, turn: Message, stop: Sequence[str]) -> str:
    """Return what an echo has cut from the turn's end, and the setting that helps; or "" for any other change."""
    kept_calls = echo.get("tool_calls", [])
    calls = turn.get("tool_calls", [])
    if 0 < len(kept_calls) < len(calls):
        return f"keeps only {len(kept_calls)} of a turn's {len(calls)} calls in its history. {ONE_CALL}"
    kept = _squeezed(echo["content"])
    if (
        echo["role"] != turn["role"]
        or kept_calls != calls
        or not kept
        or not _squeezed(turn["content"]).startswith(kept)
    ):
        return ""
    ends = [character.end() for character in re.finditer(r"\S", turn["content"])]
    rest = turn["content"][ends[len(kept) - 1] :]
    found = _LAST_MARK.search(echo["content"].rstrip()) or _NEXT_MARK.match(rest)
    mark = found[found.lastindex or 0] if found else ""
    if not mark:
        return f"cuts a turn in its history, before {rest[:30]!r}. Put the text at which it cuts into sampling.stop"
    if mark in stop:
        return f"cuts a turn in its history at {mark!r}. Give its requests that stop string too"
    strings = shlex.quote(json.dumps([*stop, mark]))
    return f"cuts a turn in its history at {mark!r}. Let the model stop there: set sampling.stop={strings}"


def _squeezed(text: str) -> str:
    return "".join(text.split())
