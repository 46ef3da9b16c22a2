"""How a model is shown tools, writes calls and gets their results.

The model's chat template is used if a call that it renders can be read back, by the tokenizer's response template or as one
of the common formats. Any other model gets plain messages with Hermes' tags (`tool_messages`).
"""

import contextlib
import re
from collections.abc import Sequence
from functools import cached_property
from typing import Any, NamedTuple

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import TemplateRefused
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_arguments import typed_arguments
from p2prl.models.chat.tool_messages import as_plain_chat, split_tools

Message = dict[str, Any]
MAX_DEPTH = 32  # of a parsed message, which other processes decode and copy by recursion
_NAME = "p2prl_tool"  # this and the next three are looked for in rendered text
_ARGUMENT = "p2prl-argument"
_QUESTION = "p2prl-question"
_RESULT = "p2prl-result"
_PARAMETERS = {"type": "object", "properties": {"text": {"type": "string", "description": "?"}}, "required": ["text"]}
_TOOL = {"type": "function", "function": {"name": _NAME, "description": "?", "parameters": _PARAMETERS}}
_THINK = "<think>"


def _response_template(opening: str, closing: str, **call: object) -> dict[str, Any]:
    """Return a template for transformers' response parser."""
    function = {"name": "{name}", "arguments": "{content}"} if "<name>" in opening else "{content}"
    calls = {"open_pattern": opening, "close_pattern": closing, "repeats": True, "content": "json", **call}
    fields = {
        "content": {"content": "text"},
        "reasoning_content": {"open": _THINK, "close": "</think>", "content": "text"},
        "tool_calls": calls | {"transform": {"type": "function", "function": function}},
    }
    return {"start_anchor_pattern": r"\A", "fields": fields}


HERMES = _response_template("<tool_call>", r"</tool_call>\s*")
# In training, the spaces around such a turn's text stay, as in TRL.
_SPACED_HERMES = _response_template(r"\n?<tool_call>", r"</tool_call>\s*")
_SPACED_HERMES["fields"] |= {
    "content": {"content": "text", "content_args": {"strip": False}},
    "reasoning_content": {"open": _THINK, "close_pattern": r"</think>\s*", "content": "text"},
}
BARE_JSON = _response_template(r'\{\s*"name": ?"(?P<name>[\w.-]+)",\s*"parameters":', r"\}\s*\Z")  # Llama 3
XML = _response_template(  # Qwen3.5, Qwen3-Coder and Nemotron
    r"<tool_call>\s*<function=(?P<name>[\w.-]+)>",
    r"</tool_call>\s*",
    content="xml-inline",
    content_args={"tag_pattern": r"<parameter=(?P<key>[\w.-]+)>\n?(?P<value>.*?)\n?</parameter>"},
)


class ParsedTurn(NamedTuple):
    """`is_malformed`: the turn has a call that can't be read. As in TRL, all of it is then the message's content."""

    message: Message
    is_malformed: bool = False


class ToolFormat:
    def __init__(self, tokenizer: FolderTokenizer) -> None:
        self._tokenizer = tokenizer
        ends = (tokenizer.decode_verbatim([token]) for token in tokenizer.stop_ids)
        self._end = re.compile("|".join(map(re.escape, filter(None, ends))))

    @property
    def is_native(self) -> bool:
        """Whether the model's own chat template shows the tools."""
        return self._native is not None

    @property
    def response_template(self) -> dict[str, Any]:
        """The template by which calls are read."""
        return self._native or HERMES

    def encode_prompt(self, messages: Sequence[Message], tools: Sequence[Message]) -> list[int]:
        """Encode a prompt that offers these tools, in place of any that its messages name."""
        chat, _ = split_tools(messages)
        chat[-1]["tools"] = tools
        return self._tokenizer.encode_prompt(chat if self._native else as_plain_chat(chat))

    def parse(self, token_ids: Sequence[int], before: Sequence[int], tools: Sequence[Any] = ()) -> ParsedTurn:
        """Read a turn of the model. `before` is the prompt or reply that it follows, which may have opened a thought."""
        tokenizer = self._tokenizer
        template = self.response_template
        if template is HERMES:
            template = _SPACED_HERMES
        plain = tokenizer.decode_with_tags(token_ids)
        if template is tokenizer.response_template:
            message = _parse(tokenizer.decode_verbatim(token_ids), template, tokenizer.decode_verbatim(before), tools)
        else:
            is_thinking = tokenizer.decode_with_tags(before[-16:]).rstrip().endswith(_THINK)
            message = _parse(plain, template, _THINK if is_thinking else "", tools)
        if message is None:
            return ParsedTurn({"role": "assistant", "content": plain}, is_malformed=True)
        return ParsedTurn(message)

    def encode_results(self, results: Sequence[Message], last: int) -> list[int]:
        """Encode the results, or a user's reply, after a turn that ended with the token `last`. Raises ConfigError."""
        tokenizer = self._tokenizer
        if not self._native or results[0]["role"] == "user":
            return tokenizer.encode_turn(as_plain_chat(results)[0]["content"], last)
        after = self._render_exchange(results).partition(_ARGUMENT)[2]
        if (end := self._end.search(after)) is None:
            raise ConfigError("the model's chat template can't show these results of tools; use another model")
        return tokenizer.encode_plain(after[end.end() if last in tokenizer.stop_ids else end.start() :])

    def results_text(self, token_ids: Sequence[int]) -> str:
        """Return the results in the tokens of `encode_results`, one a line, without the template's text around them."""
        text = self._tokenizer.decode_with_tags(token_ids)
        for opening, *between, closing in self._around_replies:
            if text.startswith(opening):
                text = text.removeprefix(opening).removesuffix(closing)
                return text.replace(between[0], "\n") if "".join(between).strip() else text
        return text

    @cached_property
    def _around_replies(self) -> list[list[str]]:
        """The template's texts before, between and after two results; and those around a user's reply."""
        found = []
        for messages in ([_result(), _result()], [{"role": "user", "content": _RESULT}]):
            with contextlib.suppress(ConfigError):
                token_ids = self.encode_results(messages, self._tokenizer.stop_ids[0])
                found.append(self._tokenizer.decode_with_tags(token_ids).split(_RESULT))
        return [texts for texts in found if len(texts) > 1]

    @cached_property
    def _native(self) -> dict[str, Any] | None:
        """The response template that reads the chat template's own calls; None if there is none."""
        if (chat := self._tokenizer.template) is None:
            return None
        try:
            prompt = chat.render_native([{"role": "user", "content": _QUESTION}], [_TOOL])
            exchange, result, _ = self._render_exchange([_result()]).partition(_RESULT)
        except TemplateRefused:
            return None
        end = self._end.search(exchange, exchange.find(_ARGUMENT))
        if _NAME not in prompt or not result or _ARGUMENT not in exchange or end is None:
            return None
        if self._tokenizer.response_template:
            return self._tokenizer.response_template
        turn = exchange[: end.start()].rpartition(_QUESTION)[2]
        for template in (HERMES, XML, BARE_JSON):
            if (_parse(turn, template, "", [_TOOL]) or {}).get("tool_calls") == [_call(_NAME)]:
                return template
        is_content = _NAME not in turn and "<tool_call>" in prompt  # SmolLM3 leaves calls in a message's content
        return HERMES if is_content else None

    def _render_exchange(self, results: Sequence[Message]) -> str:
        """Render the results after a stand-in for the model's turn, whose own tokens are never encoded again."""
        chat = self._tokenizer.template
        assert chat is not None
        question = {"role": "user", "content": _QUESTION}
        turn: Message = {"role": "assistant", "content": "", "tool_calls": [_call(results[0]["name"])]}
        text = chat.render_native([question, turn, *results])
        return text if _ARGUMENT in text else chat.render_native([question, turn | {"content": _ARGUMENT}, *results])


def _call(name: str) -> Message:
    return {"type": "function", "function": {"name": name, "arguments": {"text": _ARGUMENT}}}


def _result() -> Message:
    return {"role": "tool", "name": _NAME, "content": _RESULT}


def _parse(text: str, template: dict[str, Any], prefix: str, tools: Sequence[Any]) -> Message | None:
    from transformers.utils.chat_parsing import parse_response

    try:
        message: Message = {"role": "assistant", "content": ""}
        message |= parse_response(text, template, prefix=prefix)
        for call in message.get("tool_calls", ()):
            function = call["function"]
            if not isinstance(function["name"], str):
                return None
            arguments = function.get("arguments")
            function["arguments"] = {} if arguments is None else typed_arguments(function["name"], arguments, tools)
    except ValueError, TypeError, KeyError, RecursionError:
        return None
    return message if _is_shallow(message, MAX_DEPTH) else None


def _is_shallow(value: object, depth: int) -> bool:
    if not isinstance(value, dict | list):
        return True
    return depth > 0 and all(
        _is_shallow(each, depth - 1) for each in (value.values() if isinstance(value, dict) else value)
    )
