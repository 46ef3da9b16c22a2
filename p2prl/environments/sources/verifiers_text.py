"""Write a conversation of `verifiers` as text for a model, and read tool calls from the model's text.

Tools are listed in the prompt, called as <tool_call>{"name": ..., "arguments": {...}}</tool_call>, and answer as
<tool_response>...</tool_response>. Hermes and Qwen do the same, and any model can read and write it.
"""

# pyright: reportMissingImports=false

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from verifiers.v1.harnesses.utils.compaction import bound_tool_message
from verifiers.v1.types import (
    AssistantMessage,
    SystemMessage,
    Tool,
    ToolCall,
    ToolMessage,
    content_text,
)

MAX_DEPTH = 100  # of a call's JSON: not every version of Python reads deeper ones
_CALL = re.compile(r"<tool_call>(.*?)</tool_call>", re.DOTALL)
_TOOLS = """You may call tools. Their signatures:
<tools>
{}
</tools>

To call one, write its name and arguments as JSON:
<tool_call>
{{"name": "NAME", "arguments": {{}}}}
</tool_call>"""


def initial_prompt(messages: Sequence[Any], tools: Sequence[Tool]) -> str:
    """Return the prompt as one text: the system's messages, the tools, the user's messages."""
    system = [_text(message) for message in messages if isinstance(message, SystemMessage)]
    others = [_text(message) for message in messages if not isinstance(message, SystemMessage)]
    signatures = [
        json.dumps({"name": tool.name, "description": tool.description, "parameters": tool.parameters}, sort_keys=True)
        for tool in tools
    ]
    listed = _TOOLS.format("\n".join(signatures)) if tools else ""
    return "\n\n".join(part for part in (*system, listed, *others) if part)


def between_turns(messages: Sequence[Any]) -> str:
    """Return the text that the model receives between two turns."""
    return "\n".join(map(_text, messages))


def _text(message: Any) -> str:
    text = content_text(message.content)
    return f"<tool_response>\n{text}\n</tool_response>" if isinstance(message, ToolMessage) else text


def parse_assistant_message(text: str, turn: int, has_tools: bool) -> AssistantMessage:
    """Parse a completion into a message with tool calls. Malformed calls are ignored."""
    calls: list[ToolCall] = []
    for match in _CALL.finditer(text) if has_tools else ():
        try:
            call = json.loads(match[1])
        except ValueError, RecursionError:
            continue
        if isinstance(call, Mapping) and _is_name(call.get("name")) and _is_flat(call):
            arguments = json.dumps(call.get("arguments", {}))
            calls.append(ToolCall(id=f"call-{turn}-{len(calls)}", name=call["name"], arguments=arguments))
    return AssistantMessage(content=_CALL.sub("", text).strip() if calls else text, tool_calls=calls or None)


def _is_name(name: object) -> bool:
    """Refuse lone surrogates, which JSON can hold and UTF-8 can't."""
    return isinstance(name, str) and not any("\ud800" <= character <= "\udfff" for character in name)


def _is_flat(call: object) -> bool:
    """Whether the JSON is within MAX_DEPTH. Breadth-first, since recursion could overflow the stack."""
    level = [call]
    for _ in range(MAX_DEPTH):
        level = [
            part
            for container in level
            for part in (
                container.values() if isinstance(container, dict) else container if isinstance(container, list) else ()
            )
        ]
        if not level:
            return True
    return False


def result(call: ToolCall, text: str) -> ToolMessage:
    text = text.encode("utf-8", "replace").decode()  # it may repeat an argument with a lone surrogate
    message = {"role": "tool", "tool_call_id": call.id, "content": text, "name": call.name}
    return ToolMessage.model_validate(bound_tool_message(message))
