"""Render chat messages so that the text is the same on every machine and day.

transformers gives templates the local clock, and some (Llama 3.2, SmolLM3, gpt-oss) print the date. Peers compare the
tokens of prompts, so here the clock always shows `TEMPLATE_DATE`.
"""

import contextlib
import json
import re
import string
from collections.abc import Mapping, Sequence
from datetime import datetime
from functools import cache, cached_property
from typing import Any

from p2prl.errors import ConfigError
from p2prl.models.chat.thoughts import ThoughtMarks
from p2prl.models.chat.tool_messages import as_plain_chat, split_tools, uses_tools
from p2prl.models.images.marks import marks_in, with_parts
from p2prl.models.images.processor import ImageProcessor
from p2prl.records import NO_TEMPLATE_OPTIONS

Message = Mapping[str, str]  # {"role": ..., "content": ...}
Prompt = str | Sequence[Message]  # a text is one user message
TemplateOptions = Mapping[str, Any]  # variables of the template, such as enable_thinking

TEMPLATE_DATE = datetime(2026, 1, 1)  # changing it changes the prompts of running swarms
_DATE_WORDS = {"%a": "Thu", "%A": "Thursday", "%b": "Jan", "%B": "January", "%p": "AM"}  # whatever the locale
_SYSTEM_MARK = "p2prl-system"  # a test message, looked for in the rendered text
_SWITCHES = ("enable_thinking", "thinking")
_OPEN_THOUGHT = re.compile(r"(<think>|\[THINK\])(?!\s*(</think>|\[/THINK\]))")  # an empty thought turns thinking off
# Some releases of transformers drop a message's keys that hold None, and copy a thought from one of these keys to others.
# So such messages also go in by a variable. The last content stays transformers' own, which marks the end of a begun answer.
_THOUGHT_KEYS = frozenset({"reasoning", "reasoning_content", "thinking"})
_RESTORE_MESSAGES = (
    "{% set messages = p2prl_messages[:-1] + [dict(p2prl_messages[-1], content=messages[-1].get('content'))] %}\n"
)


class ChatTemplate:
    """The template of a transformers tokenizer that has one, with a recipe's options."""

    def __init__(self, tokenizer: Any, options: TemplateOptions, images: ImageProcessor | None = None) -> None:
        self._tokenizer = tokenizer
        self._images = images
        self.options = dict(options)

    @property
    def source(self) -> str:
        return self._tokenizer.get_chat_template()

    def render(self, messages: Sequence[Message]) -> str:
        """Return the conversation and the generation prompt. Raises ConfigError with the template's complaint.

        A last message of the assistant is a begun answer, which is left open for the model to continue.
        """
        if not uses_tools(messages):
            return self.render_native(messages)
        bare, tools = split_tools(messages)
        with contextlib.suppress(TemplateRefused):
            text = self.render_native(bare, tools)
            if not self._ignores_tools(text, bare, tools):
                return text
        return self.render_native(as_plain_chat(messages))

    def _ignores_tools(self, text: str, messages: Sequence[Message], tools: Sequence[Any]) -> bool:
        """Whether the template gives the same text without the offered tools, or without the calls."""
        without_calls = [{key: message[key] for key in message if key != "tool_calls"} for message in messages]
        with contextlib.suppress(TemplateRefused):
            if tools and self.render_native(messages) == text:
                return True
            return without_calls != messages and self.render_native(without_calls, tools) == text
        return False

    def render_native(self, messages: Sequence[Message], tools: Sequence[Any] = ()) -> str:
        """Like `render`, but with no fallback for a template that knows no tools."""
        if any(message["role"] == "system" for message in messages) and not self.has_system_role:
            messages = fold_system(messages)
        return self._apply(messages, tools)

    def render_finished(self, messages: Sequence[Message], tools: Sequence[Any] = ()) -> str:
        """Return a conversation that ends with the assistant's whole turn."""
        return self._apply(messages, tools, is_finished=True)

    @cached_property
    def has_system_role(self) -> bool:
        """False where the template refuses a system message (Gemma 2) or silently leaves it out."""
        try:
            text = self._apply([{"role": "system", "content": _SYSTEM_MARK}, {"role": "user", "content": "?"}])
        except ConfigError:
            return False
        return _SYSTEM_MARK in text

    @cached_property
    def variables(self) -> frozenset[str]:
        """The names that the template reads and a recipe can set."""
        from jinja2 import Environment, meta

        # `generation` is a tag of transformers, which plain Jinja can't parse.
        source = re.sub(r"{%-?\s*(end)?generation\s*-?%}", "", self.source)
        environment = Environment(extensions=["jinja2.ext.loopcontrols"])
        read = meta.find_undeclared_variables(environment.parse(source))
        return frozenset(read - {*NO_TEMPLATE_OPTIONS, "raise_exception", *self._tokenizer.SPECIAL_TOKENS_ATTRIBUTES})

    @cached_property
    def thinking_switch(self) -> str:
        """The variable that turns thinking on and off, or "" if there is none."""
        return next(
            (name for name in _SWITCHES if self._render_probe({name: True}) != self._render_probe({name: False})), ""
        )

    @cached_property
    def thinks(self) -> bool:
        """Whether the model reasons before it replies, with these options, as far as its template shows."""
        if self.thinking_switch:
            return self._render_probe({}) != self._render_probe({self.thinking_switch: False})
        return "reasoning_effort" in self.variables or _OPEN_THOUGHT.search(self._render_probe({})) is not None

    def asks_for_thought(self, marks: ThoughtMarks) -> bool:
        """Whether a template without a switch opens or describes a thought in the model's own marks."""
        return not self.thinking_switch and _OPEN_THOUGHT.search(marks.translate(self._render_probe({}))) is not None

    def is_applied_to(self, text: str) -> bool:
        """Whether a string has been through this template: it has what the template writes after a user's message."""
        return any(mark in text for mark in self._turn_marks)

    @cached_property
    def _turn_marks(self) -> list[str]:
        """The text between a user's message and the reply, without a thought; and its special tokens, which prose lacks."""
        between = self.render(as_messages(_SYSTEM_MARK)).rpartition(_SYSTEM_MARK)[2]
        between = re.split(r"<think>|\[THINK\]", between)[0].strip()
        special = [str(token) for token in self._tokenizer.added_tokens_decoder.values() if token.special]
        return [mark for mark in (between, *special) if mark in between and len(mark) > len("</s>")]  # that is HTML too

    def _render_probe(self, options: TemplateOptions) -> str:
        return ChatTemplate(self._tokenizer, self.options | dict(options)).render(as_messages("?"))

    def _apply(self, messages: Sequence[Message], tools: Sequence[Any] = (), *, is_finished: bool = False) -> str:
        from jinja2 import TemplateError

        is_begun = messages[-1]["role"] == "assistant"
        try:
            source = self._tokenizer.get_chat_template(tools=list(tools) or None)
            chat = [with_parts(message) if self._images else dict(message) for message in messages]
            variables = self.options | ({"tools": list(tools)} if tools else {})
            if any(None in message.values() or message.keys() & _THOUGHT_KEYS for message in chat):
                source = _RESTORE_MESSAGES + source
                variables["p2prl_messages"] = chat
            text = self._tokenizer.apply_chat_template(
                chat,
                add_generation_prompt=not is_begun,
                continue_final_message=is_begun and not is_finished,
                tokenize=False,
                chat_template=_fixed_date() + source if "strftime_now" in source else source,
                **variables,
            )
        except (TemplateError, TypeError, ValueError) as error:
            raise TemplateRefused(str(error)[:300]) from None
        if self._images is None:
            return text
        marks = [mark for message in messages for mark in marks_in(str(message.get("content")))]
        return self._images.expand(text, [(mark.width, mark.height) for mark in marks]) if marks else text


class TemplateRefused(ConfigError):
    def __init__(self, reason: str) -> None:
        super().__init__(
            f"the model's chat template refuses the prompt: {reason}; change the prompt's messages or "
            "model.template_options, or use another model"
        )
        self.reason = reason


def as_messages(prompt: Prompt) -> Sequence[Message]:
    return [{"role": "user", "content": prompt}] if isinstance(prompt, str) else prompt


def as_text(prompt: Prompt) -> str:
    """Return the prompt for a model without a chat template: the contents, joined by blank lines."""
    messages = as_messages(prompt)
    return "\n\n".join(
        message["content"] for message in (as_plain_chat(messages) if uses_tools(messages) else messages)
    )


def fold_system(messages: Sequence[Message]) -> list[Message]:
    """Move the text of all system messages to the start of the first user message."""
    system = [message for message in messages if message["role"] == "system"]
    others = [message for message in messages if message["role"] != "system"]
    for index, message in enumerate(others):
        if message["role"] == "user":
            others[index] = {"role": "user", "content": as_text([*system, message])}
            return others
    return [{"role": "user", "content": as_text(system)}, *others]


@cache
def _fixed_date() -> str:
    """Return a line of Jinja that defines `strftime_now` for `TEMPLATE_DATE`. transformers passes a template no function."""
    directives = (f"%{flag}{letter}" for flag in ("", "-", "_", "0", "^") for letter in string.ascii_letters)
    values = {each: _DATE_WORDS.get(each) or TEMPLATE_DATE.strftime(each) for each in directives}
    known = {directive: value for directive, value in values.items() if "%" not in value}
    return (
        "{% macro strftime_now(format) %}{% for part in format.split('%%') %}{% set date = namespace(text=part) %}"
        "{% for directive, value in " + json.dumps(known) + ".items() %}"
        "{% set date.text = date.text.replace(directive, value) %}{% endfor %}"
        "{{ date.text }}{{ '' if loop.last else '%' }}{% endfor %}{% endmacro %}\n"
    )
