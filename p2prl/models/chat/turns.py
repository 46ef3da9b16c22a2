"""Turn a message of the assistant into the tokens that the model would have sampled for it.

A turn is encoded by itself, after the tokens that a worker gives the model. Rendering a whole chat would not do: some
templates write an earlier turn in another way than they prompt for it, or delete its thought.
"""

import contextlib
import re
import shlex
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import Any

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import TemplateRefused
from p2prl.models.chat.thoughts import THINK_CLOSE, THINK_OPEN
from p2prl.models.chat.tokenizer import FolderTokenizer
from p2prl.models.chat.tool_format import Message, ToolFormat
from p2prl.models.chat.tool_messages import with_calls_as_text

CONTEXT_TOKENS = 64
_QUESTION = {"role": "user", "content": "p2prl-question"}
_THOUGHT = re.compile(rf".*?{THINK_CLOSE}\s*", re.DOTALL)
_EMPTY_THOUGHT = re.compile(rf"\A\s*{THINK_OPEN}\s*{THINK_CLOSE}\s*")
_BEGUN_THOUGHT = re.compile(rf"{THINK_OPEN}\s*({THINK_CLOSE}\s*)?\Z")
_ENDS_A_WORD = re.compile(r"[A-Za-z:;,.?!]\Z")


class UnusableTurn(ConfigError):
    """The text says what is wrong with a demonstration, and what helps."""


class TurnEncoder:
    def __init__(self, tokenizer: FolderTokenizer, tool_format: ToolFormat) -> None:
        self._tokenizer = tokenizer
        self._tool_format = tool_format
        self._ends = {tokenizer.decode_verbatim([token]): token for token in tokenizer.stop_ids}
        self._end = re.compile("|".join(map(re.escape, filter(None, self._ends))))

    def encode(
        self, message: Message, before: Sequence[int], tools: Sequence[Message], *, is_begun: bool = False
    ) -> tuple[list[int], int | None]:
        """Return a turn's tokens after those `before`, and the token that ends it, if generation stops at that.

        `is_begun`: the prompt has the turn's first words. Raises UnusableTurn.
        """
        tokenizer = self._tokenizer
        content = re.sub(rf"(?:{self._end.pattern})\s*\Z", "", message["content"])
        if self._end.search(content):
            raise UnusableTurn("have the model's end token within a turn; remove it there")
        message = {key: value for key, value in message.items() if key != "id"} | {"content": content}
        context = tokenizer.decode_verbatim(before[-CONTEXT_TOKENS:])
        template = tokenizer.template
        is_plain = template is None or (tokenizer.keeps_text and not template.is_applied_to(context))
        ways = self._continuations(message, context) if is_plain or is_begun else self._replies(message, context, tools)
        for text, end in ways:
            token_ids = self._after(context, text)
            if self._is_read_back(message, token_ids if end is None else [*token_ids, end], before, tools):
                return token_ids, end
        raise UnusableTurn("have a call that this model's format can't express; simplify its name and arguments")

    @cached_property
    def _usual_end(self) -> int | None:
        tokenizer = self._tokenizer
        with contextlib.suppress(ConfigError):
            if tokenizer.template is not None:
                return next((token for token in tokenizer.encode_turn("?", -1) if token in tokenizer.stop_ids), None)
        return tokenizer.end_id

    def _continuations(self, message: Message, context: str) -> Iterator[tuple[str, int | None]]:
        """A tokenizer joins a space to the word after it, so a label without one would be a token that never comes."""
        text = _thought_of(message) + with_calls_as_text(message)["content"]
        needs_space = _ENDS_A_WORD.search(context) and not text[:1].isspace()
        yield " " * bool(needs_space) + text, self._tokenizer.end_id if self._usual_end is None else self._usual_end

    def _replies(self, message: Message, context: str, tools: Sequence[Message]) -> Iterator[tuple[str, int | None]]:
        """Yield the ways to write a turn, with those of the chat template first."""
        thought = _thought_of(message)
        reasoning = message.get("reasoning_content", "").strip()
        bare = {key: value for key, value in message.items() if key != "reasoning_content"}
        template = self._tokenizer.template
        assert template is not None
        thinks = template.thinks or context.rstrip().endswith(THINK_OPEN)
        inline = _THOUGHT.match(bare["content"])
        is_inline = inline is not None and (thinks or inline[0].lstrip().startswith(THINK_OPEN))
        if inline and is_inline:
            thought = inline[0] if THINK_OPEN in inline[0] else f"{THINK_OPEN}\n{inline[0]}"
            reasoning = inline[0].strip().removeprefix(THINK_OPEN).removesuffix(THINK_CLOSE).strip()
            bare["content"] = bare["content"][inline.end() :]
        whole = reasoning and self._rendered(bare | {"reasoning_content": reasoning, "thinking": reasoning}, tools)
        # A thought between the model's own tags keeps its spacing.
        if whole and reasoning in whole[0] and not (is_inline and THINK_CLOSE in whole[0]):
            yield _after_opening(whole[0], context), whole[1]
        has_thought = reasoning or THINK_CLOSE in self._tokenizer.thought_marks.translate(bare["content"])
        if thinks and not has_thought:
            switch = template.thinking_switch
            remedy = f", or switch thinking off with --template-option {shlex.quote(switch)}=false" if switch else ""
            raise UnusableTurn(
                f"have no thought, which would teach this model not to think; add reasoning_content{remedy}"
            )
        is_for_template = self._tool_format.is_native or "tool_calls" not in bare
        if is_for_template and (rendered := self._rendered(bare, tools)):
            yield _after_opening(thought + _EMPTY_THOUGHT.sub("", rendered[0]), context), rendered[1]
        calls = [{"function": call["function"]} for call in bare.get("tool_calls", ())]
        yield (
            _after_opening(thought + with_calls_as_text(bare | {"tool_calls": calls})["content"], context),
            self._usual_end,
        )

    def _rendered(self, message: Message, tools: Sequence[Message]) -> tuple[str, int] | None:
        """Return what the template writes for a reply, up to its end token; None if that does not follow the prompt."""
        template = self._tokenizer.template
        assert template is not None
        tools = tools if self._tool_format.is_native else ()
        try:
            prompt = _BEGUN_THOUGHT.sub("", template.render_native([_QUESTION], tools))
            whole = template.render_finished([_QUESTION, message], tools)
        except TemplateRefused:
            return None
        end = self._end.search(whole, len(prompt))
        if end is None or not whole.startswith(prompt):
            return None
        text = whole[len(prompt) : end.start()]
        return (text, self._ends[end[0]]) if message["content"].strip() in text else None

    def _after(self, context: str, text: str) -> list[int]:
        """Encode a text within its context, since SentencePiece would begin it with a space of its own."""
        encode = self._tokenizer.encode_plain
        head = encode(context)
        whole = encode(context + text)
        return whole[len(head) :] if whole[: len(head)] == head else encode(text)

    def _is_read_back(
        self, message: Message, token_ids: list[int], before: Sequence[int], tools: Sequence[Any]
    ) -> bool:
        if "tool_calls" not in message:
            return True
        parsed = self._tool_format.parse(token_ids, before, tools).message
        return _calls_of(parsed) == _calls_of(message)


def _calls_of(message: Message) -> list[tuple[str, object]]:
    return [(call["function"]["name"], call["function"]["arguments"]) for call in message.get("tool_calls", ())]


def _thought_of(message: Message) -> str:
    reasoning = message.get("reasoning_content", "").strip()
    return f"{THINK_OPEN}\n{reasoning}\n{THINK_CLOSE}\n\n" if reasoning else ""


def _after_opening(text: str, context: str) -> str:
    """Leave out the opening of a thought that the prompt has, or the whole thought if the prompt has closed an empty one."""
    if (begun := _BEGUN_THOUGHT.search(context)) is None:
        return text
    if begun[1]:
        return text[thought.end() :] if (thought := _THOUGHT.match(text)) else text
    return text.lstrip().removeprefix(THINK_OPEN).removeprefix(begun[0].removeprefix(THINK_OPEN))
