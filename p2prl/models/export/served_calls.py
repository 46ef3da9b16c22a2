"""How a server must read an export's turns, so that an agent gets the calls that it got in training. Pure."""

import re
from collections.abc import Sequence
from typing import Any

from p2prl.models.chat.tokenizer import SERVED_MARK
from p2prl.models.chat.tool_format import BARE_JSON, HERMES, XML

_UP_TO_THOUGHT = r"\A.*?(?=(?:<think>\s*)?\Z)"  # the whole prompt, apart from a thought that it opens
_VLLM_PARSERS = ((HERMES, "hermes"), (XML, "qwen3_coder"), (BARE_JSON, "llama3_json"))


def served_template(trained: dict[str, Any], ends: Sequence[str], in_text: Sequence[str]) -> dict[str, Any]:
    """Return a `response_template` for `transformers serve`. The fields `in_text` stay in the content.

    Unlike the training, that server parses the whole prompt and the end token too, and names a thought `thinking`.
    """
    if not any(trained is each for each, _ in _VLLM_PARSERS):  # It is the model's own.
        fields = {name: each for name, each in trained["fields"].items() if not _is_in_text(name, each, in_text)}
        return trained | {"fields": fields}
    end = f"(?:{'|'.join(map(re.escape, ends))})"
    calls = trained["fields"]["tool_calls"]
    closing = rf"\}}\s*{end}?\s*\Z" if trained is BARE_JSON else f"{calls['close_pattern']}|{end}"
    fields = {
        "content": {"content": "text", "close_pattern": rf"\s*{end}\s*"},
        "thinking": trained["fields"]["reasoning_content"],
        "tool_calls": calls | {"close_pattern": closing},
    }
    return {
        "defaults": {"role": "assistant"},
        "start_anchor_pattern": SERVED_MARK + (r"\Z" if "thinking" in in_text else _UP_TO_THOUGHT),
        "fields": {name: each for name, each in fields.items() if name not in in_text},
    }


def _is_in_text(name: str, field: dict[str, Any], in_text: Sequence[str]) -> bool:
    is_thought = name not in ("content", "tool_calls") and "<think>" in str(field)
    return "thinking" in in_text if is_thought else name == "tool_calls" and name in in_text


def vllm_advice(trained: dict[str, Any], in_text: Sequence[str]) -> str:
    if "tool_calls" in in_text:
        return "the agent reads calls from the text itself, so start vLLM without a --tool-call-parser"
    parser = next((name for each, name in _VLLM_PARSERS if trained is each), "NAME, where NAME suits the base model")
    return f"for tool calls, start vLLM with --enable-auto-tool-choice --tool-call-parser {parser}"
