"""Turn a message of the assistant into the tokens that the model would have sampled for it.

A turn is encoded by itself, after the tokens that a worker gives the model. Rendering a whole chat would not do: some
templates write an earlier turn in another way than they prompt for it, or delete its thought. Others trim a reply,
so the template gets a placeholder for its text. The tokens are then decoded, and must give the message back.
"""

import contextlib
import json
import re
import shlex
import unicodedata
from collections.abc import Iterator, Sequence
from functools import cached_property, lru_cache
from typing import Any, NamedTuple

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import TemplateRefused
from p2prl.models.chat.thoughts import THINK_CLOSE, THINK_OPEN
from p2prl.models.chat.tokenizer import FolderTokenizer, Tokenizer
from p2prl.models.chat.tool_format import Message, ToolFormat
from p2prl.models.chat.tool_messages import with_calls_as_text

CONTEXT_TOKENS = 64
_QUESTION = {"role": "user", "content": "p2prl-question"}
_REPLY = "p2prl-reply"
_THOUGHT = re.compile(
    rf".*?{THINK_CLOSE}(?:\s*\n|[ \t]*)", re.DOTALL
)  # The indentation of the next line is the reply's.
_EMPTY_THOUGHT = re.compile(rf"\A\s*{THINK_OPEN}\s*{THINK_CLOSE}\s*")
_BEGUN_THOUGHT = re.compile(rf"{THINK_OPEN}\s*({THINK_CLOSE}\s*)?\Z")
_ENDS_A_WORD = re.compile(r"[A-Za-z:;,.?!]\Z")


class UnusableTurn(ConfigError):
    """The text says what is wrong with a demonstration, and what helps."""


class EncodedTurn(NamedTuple):
    """`end` is the token that ends the turn, if generation stops at that. `changes` say how it differs from its message."""

    token_ids: list[int]
    end: int | None
    changes: tuple[str, ...] = ()


class _Reply(NamedTuple):
    """A message without its thought. `thought` has the tags around `reasoning`; `is_inline`: the author wrote those."""

    bare: Message
    reasoning: str
    thought: str
    is_inline: bool = False


class TurnEncoder:
    def __init__(self, tokenizer: FolderTokenizer, tool_format: ToolFormat) -> None:
        self._tokenizer = tokenizer
        self._tool_format = tool_format
        self._ends = {tokenizer.decode_verbatim([token]): token for token in tokenizer.stop_ids}
        self._end = re.compile("|".join(map(re.escape, filter(None, self._ends))))
        self._marks = tokenizer.thought_marks
        self._render = lru_cache(maxsize=64)(self._render_json)

    def encode(
        self,
        message: Message,
        before: Sequence[int],
        tools: Sequence[Message],
        *,
        is_begun: bool = False,
        is_trained: bool = True,
    ) -> EncodedTurn:
        """Return a turn's tokens after those `before`. Raises UnusableTurn, but only for one that `is_trained`.

        `is_begun`: the prompt has the turn's first words.
        """
        tokenizer = self._tokenizer
        content = re.sub(rf"(?:{self._end.pattern})\s*\Z", "", message["content"])
        if is_trained and self._end.search(message.get("reasoning_content", "") + content):
            raise UnusableTurn("have the model's end token within a turn; remove it there")
        message = {key: value for key, value in message.items() if key != "id"} | {"content": content}
        context = tokenizer.decode_verbatim(before[-CONTEXT_TOKENS:])
        template = tokenizer.template
        if is_begun or template is None or (tokenizer.keeps_text and not template.is_applied_to(context)):
            reply = _Reply(message, message.get("reasoning_content", "").strip(), _thought_of(message))
            ways = self._continuations(message, context)
        else:
            thinks = template.thinks or context.rstrip().endswith(THINK_OPEN)
            reply = _split_thought(message, thinks)
            if (
                is_trained
                and thinks
                and not reply.reasoning
                and THINK_CLOSE not in self._marks.translate(reply.bare["content"])
            ):
                raise UnusableTurn(
                    "have no thought, which would teach this model not to think; add reasoning_content"
                    + self._switch_advice(", or switch thinking off with", "false")
                )
            ways = self._replies(reply, context, tools)
        for text, end in ways:
            token_ids = self._after(context, text)
            if not is_trained:
                return EncodedTurn(token_ids, end)
            if self._has_calls_of(message, token_ids if end is None else [*token_ids, end], before, tools):
                return EncodedTurn(token_ids, end, self._changes(reply, text, text_after(tokenizer, before, token_ids)))
        raise UnusableTurn("have calls that this model's format can't express; make one simple call a turn")

    def _switch_advice(self, words: str, value: str) -> str:
        switch = self._tokenizer.template.thinking_switch if self._tokenizer.template else ""
        return f"{words} --template-option {shlex.quote(switch)}={value}" if switch else ""

    def _changes(self, reply: _Reply, written: str, decoded: str) -> tuple[str, ...]:
        """Compare the decoded tokens with the message. A tokenizer may compose accents, which changes no text."""
        changes = []
        pieces = [reply.bare["content"], reply.reasoning]
        if reply.reasoning not in written:
            advice = self._switch_advice(". To keep it, add", "true")
            changes.append(f"lose their thought, since the model's thinking is off{advice}")
            pieces.pop()
        decoded = unicodedata.normalize("NFC", decoded)
        for piece in (unicodedata.normalize("NFC", each) for each in pieces):
            if "".join(piece.split()) not in "".join(decoded.split()):
                raise UnusableTurn("have characters that the model's tokenizer can't write; replace those")
            if piece not in decoded:
                changes.append("have spaces or line breaks that the model's tokenizer changes")
        return tuple(changes)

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

    def _replies(self, reply: _Reply, context: str, tools: Sequence[Message]) -> Iterator[tuple[str, int | None]]:
        """Yield the ways to write a turn, with those of the chat template first."""
        text = reply.bare["content"]
        bare = reply.bare | {"content": _REPLY if text else ""}

        def filled(written: str) -> str:
            return text.join(_after_opening(written, context).rsplit(_REPLY, 1))

        reasoning = reply.reasoning
        whole = reasoning and self._rendered(bare | {"reasoning_content": reasoning, "thinking": reasoning}, tools)
        # A thought between the model's own tags keeps its spacing.
        if whole and reasoning in whole[0] and not (reply.is_inline and THINK_CLOSE in whole[0]):
            yield filled(whole[0]), whole[1]
        is_for_template = self._tool_format.is_native or "tool_calls" not in bare
        if is_for_template and (rendered := self._rendered(bare, tools)):
            written = _EMPTY_THOUGHT.sub("", rendered[0])
            # Mistral's template begins a reply with a space, which would indent the text after a thought.
            yield filled(reply.thought + (written.lstrip(" ") if reply.thought else written)), rendered[1]
        calls = [{"function": call["function"]} for call in bare.get("tool_calls", ())]
        yield filled(reply.thought + with_calls_as_text(bare | {"tool_calls": calls})["content"]), self._usual_end

    def _rendered(self, message: Message, tools: Sequence[Message]) -> tuple[str, int] | None:
        """Return what the template writes for a reply, up to its end token; None if that does not follow the prompt."""
        tools_json = json.dumps(tools if self._tool_format.is_native else [])
        try:
            prompt = _BEGUN_THOUGHT.sub("", self._render("[]", tools_json))
            whole = self._render(json.dumps([message]), tools_json)
        except TemplateRefused:
            return None
        end = self._end.search(whole, len(prompt))
        if end is None or not whole.startswith(prompt):
            return None
        text = whole[len(prompt) : end.start()]
        return (text, self._ends[end[0]]) if message["content"] in text else None

    def _render_json(self, replies_json: str, tools_json: str) -> str:
        """The arguments are texts so that the result can be cached, since most replies are just the placeholder."""
        template = self._tokenizer.template
        assert template is not None
        replies = json.loads(replies_json)
        render = template.render_finished if replies else template.render_native
        return render([_QUESTION, *replies], json.loads(tools_json))

    def _after(self, context: str, text: str) -> list[int]:
        """Encode a text within its context, since SentencePiece would begin it with a space of its own."""
        encode = self._tokenizer.encode_plain
        head = encode(context)
        whole = encode(context + text)
        return whole[len(head) :] if whole[: len(head)] == head else encode(text)

    def _has_calls_of(
        self, message: Message, token_ids: list[int], before: Sequence[int], tools: Sequence[Any]
    ) -> bool:
        if "tool_calls" not in message:
            return True
        parsed = self._tool_format.parse(token_ids, before, tools).message
        return _calls_of(parsed) == _calls_of(message)


def text_after(tokenizer: Tokenizer, before: Sequence[int], token_ids: Sequence[int]) -> str:
    """Decode tokens after some of those before them, since a token's text can depend on that."""
    context = before[-4:]
    return tokenizer.decode_verbatim([*context, *token_ids])[len(tokenizer.decode_verbatim(context)) :]


def _split_thought(message: Message, thinks: bool) -> _Reply:
    """The blank lines after a thought and the spaces before a call belong to the model's format, and not to the text."""
    reasoning = message.get("reasoning_content", "").strip()
    thought = _thought_of(message)
    text = message["content"]
    inline = _THOUGHT.match(text)
    is_inline = inline is not None and not reasoning and (thinks or inline[0].lstrip().startswith(THINK_OPEN))
    if inline and is_inline:
        thought = inline[0] if THINK_OPEN in inline[0] else f"{THINK_OPEN}\n{inline[0]}"
        reasoning = inline[0].strip().removeprefix(THINK_OPEN).removesuffix(THINK_CLOSE).strip()
        text = text[inline.end() :]
        thought += "\n\n" * (not text and thought.endswith(THINK_CLOSE))  # Calls follow.
    elif inline and reasoning and reasoning in inline[0]:  # Some servers return the thought in both places.
        text = text[inline.end() :]
    text = text.lstrip("\n") if thought else text
    bare = {key: value for key, value in message.items() if key != "reasoning_content"}
    return _Reply(bare | {"content": text.rstrip() if "tool_calls" in bare else text}, reasoning, thought, is_inline)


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
