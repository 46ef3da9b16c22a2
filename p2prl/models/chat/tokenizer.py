"""The interface of tokenizers, and the one for Hugging Face folders.

`hash` covers everything on which a rollout worker and its receivers must agree: vocabulary, merges, special tokens, the
chat template and its options, the rules that join them, and the encoding of a probe text. Library versions are not in it.
"""

import json
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Protocol

from blake3 import blake3

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import (
    ChatTemplate,
    Message,
    Prompt,
    TemplateOptions,
    TemplateRefused,
    as_messages,
    as_text,
)
from p2prl.models.chat.thoughts import ThoughtMarks
from p2prl.models.images.processor import ImageProcessor
from p2prl.records import END_TOKENS, EXACT_TEXT, IMAGES

# These two texts are hashed to identify the encoding rules, so their wording can't change.
_RULE = "p2prl chat prompt 1: one user message, then the generation prompt"
_TURN_RULE = "p2prl chat turn 1: the answer as it was drawn, its end, one user message, the generation prompt"
_COMPLETION = "p2prl-answer"  # placeholder for a completion in the chat template
_USER_MESSAGE = "p2prl-said"  # placeholder for the user's next message
SERVED_MARK = "(?#p2prl)"  # This comment marks the response template that an export has for servers alone.
_ROLES = ("user", "assistant", "user")
_PROBE = "State 12 + 7 = ?\n\tna\u00efve \u4f60\u597d  x"


class UnknownText(ConfigError):
    """A tokenizer with a small alphabet has no token for some character."""


class Tokenizer(Protocol):
    @property
    def stop_ids(self) -> tuple[int, ...]: ...

    @property
    def pad_id(self) -> int: ...

    @property
    def hash(self) -> bytes: ...

    def encode_prompt(self, text: Prompt) -> list[int]:
        """Encode one user message, or a list of messages. Raises ConfigError for a prompt that the model can't read."""
        ...

    def encode_turn(self, text: str, last: int) -> list[int]:
        """Encode everything between two completions. Raises ConfigError as `encode_prompt` does.

        That is the end-of-turn token (unless the previous completion's `last` token is it), the user's `text`, and the
        generation prompt.
        """
        ...

    def decode(self, ids: Sequence[int]) -> str:
        """Decode without end and padding tokens; never raises on ids from a peer."""
        ...

    def decode_with_tags(self, ids: Sequence[int]) -> str:
        """Like `decode`, but keep all other special tokens, such as <answer> and </think>."""
        ...

    def decode_verbatim(self, ids: Sequence[int]) -> str:
        """Decode every token, to show a prompt as the model sees it."""
        ...


class FolderTokenizer:
    """A Hugging Face folder's tokenizer; prompts go through its chat template where it has one."""

    def __init__(self, folder: Path, template_options: TemplateOptions | None = None) -> None:
        from transformers import AutoTokenizer

        self._tokenizer: Any = AutoTokenizer.from_pretrained(folder, local_files_only=True, trust_remote_code=False)
        self._options = dict(template_options or {})
        variables = dict(self._options)  # see `ModelSection.tokenizer_options`
        self.keeps_text = variables.pop(EXACT_TEXT, False)
        more_ends = self.special_ids(variables.pop(END_TOKENS, ())).values()
        self._tokenizer.chat_template = variables.pop("chat_template", self._tokenizer.chat_template)
        settings = variables.pop(IMAGES, None)
        self.images = ImageProcessor(folder, settings, self._tokenizer) if settings else None
        self.template = ChatTemplate(self._tokenizer, variables, self.images) if self._tokenizer.chat_template else None
        if self.images and (self.template is None or self.keeps_text):
            raise ConfigError(
                "prompts with images need a chat template, which says where they go; use a model that has one, "
                'with model.text_prompts = "message"'
            )
        self.response_template: dict[str, Any] | None = getattr(self._tokenizer, "response_template", None)
        if SERVED_MARK in str(self.response_template):
            self.response_template = None
        self._size = len(self._tokenizer)
        self.stop_ids: tuple[int, ...] = tuple(sorted({*_stop_ids(folder, self._tokenizer), *more_ends}))
        self._ends: list[str] = self._tokenizer.convert_ids_to_tokens(list(self.stop_ids))
        self.end_id: int = self._tokenizer.eos_token_id or self.stop_ids[0]  # It ends a plain text.
        pad_id = self._tokenizer.pad_token_id
        self.pad_id: int = self.stop_ids[0] if pad_id is None else pad_id
        self.hash: bytes = self._fingerprint(folder)

    def encode_prompt(self, text: Prompt) -> list[int]:
        if self.keeps_text and not isinstance(text, str) and len(text) == 1 and "tools" in text[0]:
            text = text[0]["content"]  # an exact prompt shows its tools itself
        if self.keeps_text and isinstance(text, str):
            ids = self.encode_plain(text)
            has_bos = ids[:1] == [self._tokenizer.bos_token_id]
            return ids if has_bos else self.encode_text(text)
        if self.template is None:
            return self.encode_text(as_text(text))
        return self.encode_plain(self.template.render(as_messages(text)))

    def prompt_text(self, messages: Sequence[Message]) -> str:
        """Return what `encode_prompt` encodes, with the start token of a plain text."""
        if self.template is not None and not self.keeps_text:
            return self.template.render(messages)
        has_bos = self._probe(self.encode_text, "?")[:1] == [self._tokenizer.bos_token_id]
        return (self._tokenizer.bos_token if has_bos else "") + as_text(messages)

    def encode_turn(self, text: str, last: int) -> list[int]:
        if self.template is None:
            return self.encode_plain(f"\n{text}\n")
        after = _after_completion(self.template, text)
        if last in self.stop_ids:  # the completion has its end token already
            # Look for the template's end token before a placeholder message, since `text` may look like an end token.
            separator = _after_completion(self.template, _USER_MESSAGE).partition(_USER_MESSAGE)[0]
            template_end = min((end for end in self._ends if end in separator), key=separator.find, default="")
            if template_end == self._ends[self.stop_ids.index(last)]:  # drop it only if it repeats `last`
                after = after[separator.find(template_end) + len(template_end) :]
        return self.encode_plain(after)

    @property
    def stops_at_end_of_turn(self) -> bool:
        """Whether the template ends the model's turn with a token at which generation stops, as far as it shows that."""
        try:
            return self.template is None or not set(self.stop_ids).isdisjoint(self.encode_turn("?", -1))
        except ConfigError:
            return True

    @property
    def thought_marks(self) -> ThoughtMarks:
        added = map(str, self._tokenizer.added_tokens_decoder.values())
        return ThoughtMarks(" ".join([self.template.source if self.template else "", *added]))

    def special_ids(self, texts: Sequence[str]) -> dict[str, int]:
        """Return the ids of those texts that are special tokens."""
        added = self._tokenizer.added_tokens_decoder.items()
        return {token.content: number for number, token in added if token.special and token.content in texts}

    def encode_text(self, text: str) -> list[int]:
        """Encode the start of a document, without the chat template."""
        return self._encode(text, add_special_tokens=True)

    def encode_plain(self, text: str) -> list[int]:
        """Encode exactly this text, without a start token."""
        return self._encode(text, add_special_tokens=False)

    def _encode(self, text: str, *, add_special_tokens: bool) -> list[int]:
        try:
            return list(self._tokenizer(text, add_special_tokens=add_special_tokens)["input_ids"])
        except Exception as error:
            if type(error) is not Exception:  # The library `tokenizers` has no class for its own errors.
                raise
            raise UnknownText(
                f"the model's tokenizer can't read {text[:60]!r} ({error}); use characters that it knows, or another model"
            ) from None

    def decode(self, ids: Sequence[int]) -> str:
        known = [token for token in ids if 0 <= token < self._size]
        return self._tokenizer.decode(known, skip_special_tokens=True, clean_up_tokenization_spaces=False)

    def decode_with_tags(self, ids: Sequence[int]) -> str:
        kept = [token for token in ids if 0 <= token < self._size and token not in (*self.stop_ids, self.pad_id)]
        return self.decode_verbatim(kept)

    def decode_verbatim(self, ids: Sequence[int]) -> str:
        return self._tokenizer.decode(list(ids), skip_special_tokens=False, clean_up_tokenization_spaces=False)

    def _fingerprint(self, folder: Path) -> bytes:
        parts = {
            "rule": _RULE,
            "vocabulary": sorted(self._tokenizer.get_vocab().items()),
            "merges": _merges(folder),
            "special": sorted(self._tokenizer.all_special_ids),
            "stop": self.stop_ids,
            "template": self._tokenizer.chat_template,
            "probe": self._probe(self.encode_prompt, _PROBE),
            "turns": (_TURN_RULE, self._turn_probe()),
        }
        if self._options:
            parts["options"] = self._options
        return blake3(json.dumps(parts, sort_keys=True).encode()).digest()

    @staticmethod
    def _probe(encode: Callable[[str], list[int]], text: str) -> list[int]:
        try:
            return encode(text)
        except UnknownText:
            return []

    def _turn_probe(self) -> list[list[int]]:
        """Encode a turn after each end token, and after none; [] where the template takes no turns."""
        try:
            return [self.encode_turn(_PROBE, last) for last in (*self.stop_ids, -1)]
        except ConfigError:
            return []


def _after_completion(template: ChatTemplate, text: str) -> str:
    """Return what the chat template writes between a completion and the next one."""
    contents = ("?", _COMPLETION, text)
    messages = [{"role": role, "content": content} for role, content in zip(_ROLES, contents, strict=True)]
    try:
        whole = template.render(messages)
    except TemplateRefused as error:
        raise ConfigError(
            f"the model's chat template can't take several turns: {error.reason}; use another model"
        ) from None
    before, _, after = whole.partition(_COMPLETION)
    if before == whole:
        raise ConfigError("the model's chat template leaves earlier completions out: no turns; use another model")
    return after


def _merges(folder: Path) -> list[str]:
    """Return a byte-pair model's merges in order; libraries write a merge as "a b" or as ["a", "b"]."""
    path = folder / "tokenizer.json"
    if not path.is_file():
        return []
    merges = json.loads(path.read_text(encoding="utf-8")).get("model", {}).get("merges", [])
    return [merge if isinstance(merge, str) else " ".join(merge) for merge in merges]


def _stop_ids(folder: Path, tokenizer: Any) -> tuple[int, ...]:
    ids: set[int] = set()
    for name in ("generation_config.json", "config.json"):
        if (folder / name).is_file():
            eos = json.loads((folder / name).read_text(encoding="utf-8")).get("eos_token_id")
            ids |= {eos} if isinstance(eos, int) else set(eos or ())
    if tokenizer.eos_token_id is not None:
        ids.add(tokenizer.eos_token_id)
    if not ids:
        raise ConfigError(f"{folder} names no end-of-text token; set eos_token_id in its config.json")
    return tuple(sorted(ids))
