"""The Go template of a Modelfile with tools, for models that write calls with Hermes' tags. Pure.

As in `modelfile`, a chat of placeholders gives its constants. Ollama takes the literal text after `if .ToolCalls` as the mark
of a call. It writes a tool's parameters and a call's arguments as JSON of its own, without the spaces of the training.
"""

import json
from collections.abc import Callable, Sequence
from typing import Any

from p2prl.errors import ConfigError

Message = Any
_SYSTEM, _QUESTION, _ANSWER, _NEXT = (f"p2prl-{name}" for name in ("system", "question", "answer", "next"))
_RESULTS = ("p2prl-result-0", "p2prl-result-1")
_TOOLS = [
    {"type": "function", "function": {"name": f"p2prl_{name}", "description": "?", "parameters": {"type": "object"}}}
    for name in "ab"
]
_CALLS = [{"type": "function", "function": {"name": f"p2prl_{name}", "arguments": {"text": "?"}}} for name in "ab"]
TEMPLATE = r"""
{{- if not .Tools }}
{{- if .System }}{{ %(before_system)s }}{{ .System }}{{ %(after_system)s }}{{ else }}{{ %(start)s }}{{ end }}
{{- else }}
{{- if .System }}{{ %(offer_before_system)s }}{{ .System }}{{ %(offer_after_system)s }}
{{- else }}{{ %(before_tools)s }}{{ end }}
{{- range $number, $tool := .Tools }}
{{- if $number }}{{ %(between_tools)s }}{{ end }}
{{- "{\x22type\x22: \x22function\x22, \x22function\x22: {\x22name\x22: " }}{{ json $tool.Function.Name }}
{{- ", \x22description\x22: " }}{{ json $tool.Function.Description }}
{{- ", \x22parameters\x22: " }}{{ json $tool.Function.Parameters }}{{ "}}" }}
{{- end }}{{ %(after_tools)s }}
{{- end }}
{{- $last := "none" }}
{{- range .Messages }}
{{- if ne .Role "system" }}
{{- if eq $last "tool" }}
{{- if eq .Role "tool" }}{{ %(between_results)s }}
{{- else if eq .Role "assistant" }}{{ %(result_to_answer)s }}
{{- else }}{{ %(result_to_question)s }}
{{- end }}
{{- else if eq .Role "tool" }}{{ %(before_results)s }}
{{- else if eq .Role "assistant" }}{{ %(before_answer)s }}
{{- else if ne $last "none" }}{{ %(after_answer)s }}
{{- end }}
{{- .Content }}
{{- $calls := .ToolCalls }}
{{- if and .Content $calls }}{{ %(between_calls)s }}{{ end }}
{{- if .ToolCalls }}{{ range $number, $call := $calls }}<tool_call>{{ %(around_call)s }}
{{- "{\x22name\x22: " }}{{ json $call.Function.Name }}{{ ", \x22arguments\x22: " }}{{ json $call.Function.Arguments }}
{{- "}" }}{{ %(around_call)s }}</tool_call>
{{- if gt (len (slice $calls $number)) 1 }}{{ %(between_calls)s }}{{ end }}
{{- end }}{{ end }}
{{- $last = .Role }}
{{- end }}
{{- end }}
{{- if eq $last "tool" }}{{ %(after_results)s }}{{ else if ne $last "assistant" }}{{ %(end)s }}{{ end }}
""".strip()


def tool_constants(render: Callable[[Sequence[Message]], str], preamble: Sequence[Message]) -> dict[str, str]:
    """Return what `TEMPLATE` needs beyond a `Frame`. Raises ConfigError if it can't follow the chat template."""

    def offered(*messages: Message) -> str:
        return render([*messages[:-1], messages[-1] | {"tools": _TOOLS}])

    question = {"role": "user", "content": _QUESTION}
    schemas = [json.dumps(tool) for tool in _TOOLS]
    before_tools, between_tools, after_tools, _ = _split(offered(*preamble, question), *schemas, _QUESTION)
    before_system, after_system, _ = _split(
        offered({"role": "system", "content": _SYSTEM}, question), _SYSTEM, schemas[0]
    )
    results = [{"role": "tool", "name": "p2prl_a", "content": text} for text in _RESULTS]
    chat = [question, {"role": "assistant", "content": "", "tool_calls": _CALLS}, *results]
    first, second = (json.dumps(call["function"]) for call in _CALLS)
    _, between, closing, between_results, after_results = _split(offered(*chat), first, second, *_RESULTS)
    around_call, between_calls, _ = _split(between, "</tool_call>", "<tool_call>")
    later = {"role": "user", "content": _NEXT}
    return {
        "offer_before_system": before_system,
        "offer_after_system": after_system,
        "before_tools": before_tools,
        "between_tools": between_tools,
        "after_tools": after_tools,
        "around_call": around_call,
        "between_calls": between_calls,
        "before_results": _split(closing, "</tool_call>")[1],
        "between_results": between_results,
        "after_results": after_results,
        "result_to_answer": _split(
            offered(*chat, {"role": "assistant", "content": _ANSWER}, later), _RESULTS[1], _ANSWER
        )[1],
        "result_to_question": _split(offered(*chat, later), _RESULTS[1], _NEXT)[1],
    }


def _split(text: str, *marks: str) -> list[str]:
    """Return the texts before, between and after the marks."""
    parts = []
    for mark in marks:
        before, found, text = text.partition(mark)
        if not found:
            raise ConfigError("the chat template writes tools in a form that Ollama can't follow")
        parts.append(before)
    return [*parts, text]
