"""The built-in policy's tokenizer: one token per character, no torch.

Ids 0 and 1 are padding and the end of a completion; the rest are `ALPHABET` in order. Changing any of it changes
`CharTokenizer.hash`, and so the swarm's id.
"""

from collections.abc import Sequence
from pathlib import Path

from blake3 import blake3

from p2prl.errors import ConfigError
from p2prl.models.chat.chat_template import Prompt, as_messages

ALPHABET = "0123456789+-*= "
VOCAB_SIZE = 2 + len(ALPHABET)
PAD_ID = 0
END_ID = 1

_RULE = b"p2prl char tokenizer 1\0"  # domain separator of the hash


class CharTokenizer:
    """Implements `models.chat.tokenizer.Tokenizer`."""

    stop_ids: tuple[int, ...] = (END_ID,)
    pad_id: int = PAD_ID

    def __init__(self) -> None:
        self.hash: bytes = blake3(_RULE + ALPHABET.encode()).digest()
        self._id_of = {character: 2 + position for position, character in enumerate(ALPHABET)}

    def encode_prompt(self, text: Prompt) -> list[int]:
        """Encode the contents of messages with a space between them: the alphabet has no line break."""
        text = " ".join(message["content"] for message in as_messages(text))
        unknown = next((character for character in text if character not in self._id_of), None)
        if unknown is not None:
            raise ConfigError(
                f"the built-in policy can't read {unknown!r}: it knows only the characters {ALPHABET!r}; "
                "use the built-in `addition` environment with it, or another model"
            )
        return [self._id_of[character] for character in text]

    def encode_turn(self, text: str, last: int) -> list[int]:
        """Encode the text alone: this policy has no chat template."""
        return self.encode_prompt(text)

    def decode(self, ids: Sequence[int]) -> str:
        """Decode without padding and end tokens; an id outside the vocabulary gives U+FFFD."""
        kept = (token for token in ids if token not in (PAD_ID, END_ID))
        return "".join(ALPHABET[token - 2] if 2 <= token < VOCAB_SIZE else "\ufffd" for token in kept)

    def decode_with_tags(self, ids: Sequence[int]) -> str:
        return self.decode(ids)

    decode_verbatim = decode_with_tags


def write_char_tokenizer(folder: Path) -> None:
    """Write tokenizer.json and its configuration; `AutoTokenizer` then gives the ids of `CharTokenizer`."""
    from tokenizers import Regex, Tokenizer, decoders, pre_tokenizers
    from tokenizers.models import WordLevel
    from transformers import PreTrainedTokenizerFast

    vocabulary = {"<pad>": PAD_ID, "<end>": END_ID} | {character: 2 + index for index, character in enumerate(ALPHABET)}
    backend = Tokenizer(WordLevel(vocabulary, unk_token="<none>"))  # not in the vocabulary: unknown text is an error
    backend.pre_tokenizer = pre_tokenizers.Split(Regex(r"[\s\S]"), "isolated")  # pyright: ignore[reportAttributeAccessIssue]
    backend.decoder = decoders.Fuse()  # pyright: ignore[reportAttributeAccessIssue]
    fast = PreTrainedTokenizerFast(
        tokenizer_object=backend, pad_token="<pad>", eos_token="<end>", clean_up_tokenization_spaces=False
    )
    fast.save_pretrained(folder)
