"""Demonstrations, and the file in which they travel between peers.

The file is JSON Lines, and has messages instead of tokens. So it stays right when a recipe gets another model, system prompt
or test set: the leader encodes it, and leaves out test prompts, when it makes the warm start.
"""

import unicodedata
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from blake3 import blake3

from p2prl.data.chats import UNTRAINED, Turn
from p2prl.data.prompt_template import fields
from p2prl.errors import ConfigError

MAX_ROWS = 20_000
MAX_BYTES = 2**25
MAX_REMARKS = 10


class Demonstration(msgspec.Struct, frozen=True, omit_defaults=True):
    """`completion` begins and ends with a turn of the assistant. `tools` are the schemas that the prompt offers.

    `wording` is that of the template for which the prompt was written. `row` is its number in the founder's file, where
    that differs from its place among the demonstrations.
    """

    prompt: list[Turn]
    completion: list[Turn]
    tools: list[Turn] = []
    wording: str = ""
    row: int = 0

    def from_turn(self, number: int) -> Demonstration:
        """Move the turns before this one of the completion into the prompt."""
        return Demonstration([*self.prompt, *self.completion[:number]], self.completion[number:], self.tools)

    @property
    def trained_turns(self) -> list[int]:
        return trained_turns(self.completion)

    @property
    def tasks(self) -> list[str]:
        """The `task_of` what precedes each trained reply."""
        return [task_of(self.from_turn(number).prompt) for number in self.trained_turns]


def trained_turns(turns: Sequence[Turn]) -> list[int]:
    return [number for number, turn in enumerate(turns) if turn["role"] == "assistant" and UNTRAINED not in turn]


def task_of(messages: Sequence[Turn]) -> str:
    """Return what prompts of one task have in common, whatever their system messages, case and spacing."""
    text = " ".join(str(message["content"]) for message in messages if message["role"] != "system")
    return " ".join(unicodedata.normalize("NFC", text).casefold().split())


def wording_of(template: str) -> str:
    """Return the template without the names of its columns; "" if it adds no words to a question."""
    for name in fields(template):
        template = template.replace(f"{{{name}}}", "{}")
    return "" if template == "{}" else template


def count_rows(remarks: Iterable[tuple[str, str]], num_rows: int) -> list[str]:
    """Return a sentence for each remark, with the most common first. `remarks` has the name of a row and a remark on it."""
    rows: dict[str, list[str]] = {}
    for where, remark in remarks:
        rows.setdefault(remark, []).append(where)
    ranked = sorted(rows.items(), key=lambda item: -len(item[1]))
    if rest := ranked[MAX_REMARKS:]:
        others = dict.fromkeys(where for _, places in rest for where in places)
        ranked[MAX_REMARKS:] = [
            (f"have one of {len(rest):,} rarer problems; for example, they {rest[0][0]}", [*others])
        ]
    return [f"{len(places):,} of {num_rows:,} (first in {places[0]}) {remark}" for remark, places in ranked]


def file_name(digest: str) -> str:
    return f"{digest[:16]}.demonstrations"


def encode_file(demonstrations: Iterable[Demonstration]) -> bytes:
    return msgspec.json.Encoder().encode_lines(demonstrations)


def find_file(digest: str, folders: Iterable[Path]) -> Path | None:
    paths = (folder / file_name(digest) for folder in folders)
    return next((path for path in paths if path.is_file() and _hash_of(path) == digest), None)


def read_file(digest: str, folders: Iterable[Path]) -> list[Demonstration]:
    """Raises ConfigError."""
    if (path := find_file(digest, folders)) is None:
        raise ConfigError(
            "the recipe's demonstrations are not on this machine. Start the node with an invite while a member that has "
            "them is online, or name them again with --demonstrations"
        )
    try:
        return msgspec.json.Decoder(Demonstration).decode_lines(path.read_bytes())
    except (msgspec.MsgspecError, RecursionError) as error:
        raise ConfigError(f"{path} holds no demonstrations ({error}). Name them again with --demonstrations") from None


def _hash_of(path: Path) -> str:
    return blake3().update_mmap(path).hexdigest() if path.stat().st_size <= MAX_BYTES else ""
