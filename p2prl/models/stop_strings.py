"""Ends completions at the recipe's stop strings: the same rule for sampling, scoring and validating peers' rollouts.

The token that completes a stop string is the completion's last: it was sampled, so it is trained on. The text that rewards
see ends with that stop string, since a grader may look for it (`</answer>`); the rest of the token's text is cut off.

A character may be spread over tokens (byte-level vocabularies) and a token's text may depend on its neighbours, so all
tokens are decoded together. While a completion grows only its end is decoded, and only after a token that can complete a
stop string at all.
"""

from collections.abc import Callable, Sequence
from pathlib import Path

from p2prl.models.chat.char_tokenizer import CharTokenizer
from p2prl.models.load import load_tokenizer

PARTIAL = "\ufffd"  # bytes of an unfinished character decode to it; no stop string holds it
_MARGIN = 4  # characters at a window's start that may differ from the whole text: a cut character, a lost space

Decode = Callable[[Sequence[int]], str]


class StopStrings:
    def __init__(self, strings: Sequence[str], decode: Decode, stop_ids: Sequence[int]) -> None:
        self.strings = tuple(strings)
        self._decode = decode
        self._stop_ids = frozenset(stop_ids)
        self._longest = max(map(len, self.strings), default=0)
        self._last_characters = frozenset(string[-1] for string in self.strings)
        self._text_lengths: dict[int, int] = {}  # by token; 0: it can't complete a stop string

    def text(self, token_ids: Sequence[int]) -> str:
        """Return the completion's text up to the end of its first stop string; all of it without one."""
        return self.cut(self._decode(token_ids))

    def cut(self, text: str) -> str:
        return text[: self._end(text)]

    def complete(self, token_ids: Sequence[int]) -> bool:
        """Tell whether the last token completes a stop string, in a completion that had none before it."""
        if not self.strings or not (length := self._text_length(token_ids[-1])):
            return False
        min_characters = self._longest + length + _MARGIN
        num_tokens = self._longest + 1 + _MARGIN
        while True:
            window = self._decode(token_ids[-num_tokens:])
            if num_tokens >= len(token_ids) or (len(window) >= min_characters and window[0] != PARTIAL):
                break
            num_tokens *= 2  # tokens without text, or a window that starts within a character
        return self._end(window) is not None and self._end(self._decode(token_ids)) is not None

    def matches_finish_reason(self, token_ids: Sequence[int], finish_reason: str) -> bool:
        """Check that only the last token ends the completion, and that its finish reason is "stop" exactly if it does."""
        if not self.strings:
            return True
        if not token_ids or self._end(self._decode(token_ids[:-1])) is not None:
            return False
        stopped = token_ids[-1] in self._stop_ids or self._end(self._decode(token_ids)) is not None
        return finish_reason == ("stop" if stopped else "length")

    def _end(self, text: str) -> int | None:
        """Return the end of the stop string that ends first."""
        return min((at + len(string) for string in self.strings if (at := text.find(string)) >= 0), default=None)

    def _text_length(self, token: int) -> int:
        """Return the length of a token's own text; 0 where it can't complete a stop string."""
        length = self._text_lengths.get(token)
        if length is None:
            text = self._decode((token,))
            # A leading space may be missing in the text of a single token.
            may_complete = " " in self._last_characters or PARTIAL in text or not self._last_characters.isdisjoint(text)
            length = self._text_lengths[token] = max(1, len(text)) if may_complete else 0
        return length


def load_stop_strings(strings: Sequence[str], source: str, cache: Path, stop_ids: Sequence[int]) -> StopStrings:
    tokenizer = load_tokenizer(source, cache) if strings else CharTokenizer()
    return StopStrings(strings, tokenizer.decode, stop_ids)
