"""Tools in a prompt, for models whose chat template knows none: they become plain messages with Hermes' tags. Pure.

A prompt's last message may carry the schemas of the tools that it offers, under the key `tools`. Peers compare the tokens of
prompts, so these texts must not change.
"""

import json
from collections.abc import Mapping, Sequence
from typing import Any

Turn = Mapping[str, Any]
OFFER = (
    "These tools are available:\n<tools>\n{schemas}\n</tools>\n"
    'To call one, write <tool_call>{{"name": NAME, "arguments": {{...}}}}</tool_call>.'
)


def split_tools(messages: Sequence[Turn]) -> tuple[list[dict[str, Any]], list[Turn]]:
    """Return the bare messages, and the tools."""
    bare = [{key: value for key, value in message.items() if key != "tools"} for message in messages]
    return bare, [tool for message in messages for tool in message.get("tools", ())]


def uses_tools(messages: Sequence[Turn]) -> bool:
    return any(message["role"] == "tool" or message.keys() & {"tools", "tool_calls"} for message in messages)


def with_calls_as_text(message: Turn) -> dict[str, str]:
    calls = (f"<tool_call>{_json(call['function'])}</tool_call>" for call in message.get("tool_calls", ()))
    return {"role": message["role"], "content": "\n".join(filter(None, (message["content"], *calls)))}


def as_plain_chat(messages: Sequence[Turn]) -> list[dict[str, str]]:
    """Return messages of the system, the user and the assistant alone, with no role twice in a row."""
    bare, tools = split_tools(messages)
    if tools:
        offer = {"role": "system", "content": OFFER.format(schemas="\n".join(map(_json, tools)))}
        bare.insert(int(bare[0]["role"] == "system"), offer)
    plain: list[dict[str, str]] = []
    for message in map(with_calls_as_text, bare):
        if message["role"] == "tool":
            message = {"role": "user", "content": f"<tool_response>{message['content']}</tool_response>"}
        if plain and plain[-1]["role"] == message["role"]:
            plain[-1]["content"] += f"\n\n{message['content']}"
        else:
            plain.append(message)
    return plain


def _json(value: object) -> str:
    return json.dumps(value, ensure_ascii=False)
