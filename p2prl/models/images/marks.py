"""How a message's text names an image, so that everything before the chat template handles plain strings. Pure."""

import re
from collections.abc import Callable, Iterable, Mapping
from typing import Any, NamedTuple

_MARK = re.compile(r"<\|image:([0-9a-f]{64}):([1-9][0-9]{0,4})x([1-9][0-9]{0,4})\|>")
NAME_DIGITS = 12  # of its hash, by which people and the page name an image


class ImageMark(NamedTuple):
    """Stands in a text for the stored image with this hash and size. `str` gives the text."""

    hash: bytes
    width: int
    height: int

    def __str__(self) -> str:
        return f"<|image:{self.hash.hex()}:{self.width}x{self.height}|>"


def marks_in(text: str) -> list[ImageMark]:
    return [ImageMark(bytes.fromhex(name), int(width), int(height)) for name, width, height in _MARK.findall(text)]


def images_of(messages: Iterable[Mapping[str, Any]]) -> list[ImageMark]:
    return [mark for message in messages for mark in marks_in(message.get("content") or "")]


def replace_marks(text: str, by: Callable[[ImageMark], str]) -> str:
    return _MARK.sub(lambda match: by(marks_in(match[0])[0]), text)


def readable_marks(text: str) -> str:
    """Return a prompt's text for people. The page shows an image in the place of its name."""
    return replace_marks(text, lambda mark: f"[image {mark.hash.hex()[:NAME_DIGITS]}]")


def with_parts(message: Mapping[str, Any]) -> dict[str, Any]:
    """Return the message as chat templates and TRL expect it: if it has images, its content is a list of parts."""
    content = message.get("content")
    if not isinstance(content, str) or not _MARK.search(content):
        return dict(message)
    parts: list[dict[str, str]] = []
    for text in _MARK.split(content)[:: _MARK.groups + 1]:
        parts += [{"type": "text", "text": text}, {"type": "image"}] if text else [{"type": "image"}]
    return {**message, "content": parts[:-1]}
