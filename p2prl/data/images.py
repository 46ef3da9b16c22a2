"""Find the images in a row, and replace each by its mark, or else refuse it or leave it out.

A model that can't see them would be trained on questions that it can't answer.
"""

import os
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from p2prl.data.gallery import IN_BASE64, NO_MODEL
from p2prl.data.prompt_template import is_chat, is_empty
from p2prl.data.tables import Reading, column_name, folded
from p2prl.errors import ConfigError
from p2prl.models.images.marks import images_of, marks_in
from p2prl.records import MAX_IMAGES

MODES = ("refuse", "drop", "text")  # the values of the parameter `images`
COLUMNS = ("images", "image")  # As in TRL, the first counts where a row has both.
PLACEHOLDER = "<image>"
SAVED = "_saved_image"  # This key names the file to which `make_recipe` has written an image that was in memory.
REMEDY = "If the tasks can be solved without images, leave them out with --param images=drop"
MAX_DEPTH = 8
MAX_PATH_CHARACTERS = 2048
_FILE = re.compile(r"\.(?:png|jpe?g|gif|webp|bmp|tiff?|avif|heic|dcm|svg)(?:[?#]\S*)?\s*$", re.IGNORECASE)
_ENCODED = ("data:image/", *IN_BASE64)
_NAME = re.compile(r"(?<!docker_)image|img|picture|photo|screenshot|(?<!con)figure|pixel_values", re.IGNORECASE)
_TEXT_KEYS = ("content", "value", "tools", "tool_calls", "function_call", "tests")
_PARTS = ("image", "image_url", "input_image")
_SOURCES = (SAVED, "bytes", "image", "image_url", "source", "data", "base64", "path", "url")  # in a part or a cell
_GONE = object()


def is_binary(value: object) -> bool:
    return isinstance(value, bytes | bytearray) or (isinstance(value, dict) and SAVED in value)


def read_images(columns: dict[str, Any], where: str, reading: Reading, folder: Path) -> dict[str, Any]:
    """Return a row with marks for the images in TRL's columns and in messages. `folder` is that of its file."""
    gallery = reading.gallery
    if gallery is None or reading.images or not any(map(_may_show, columns, columns.values(), strict=True)):
        return _without_images(columns, where, reading)
    if gallery.refusal:  # A name counts as an image, and not as mere text, if its file is there.
        cells = [cell for name, cell in columns.items() if column_name(name) in COLUMNS]
        names = (each for cell in cells for each in (cell if isinstance(cell, list) else [cell]))
        has_file = any(isinstance(name, str) and os.path.isfile(folder / name) for name in names)
        if has_file:
            raise ConfigError(f"{where} names an image. {unseen(reading)}. {REMEDY}")
        return _without_images(columns, where, reading)
    mark = partial(_mark, add=partial(gallery.add, folder=folder, where=where))
    named = {column_name(name): cell for name, cell in columns.items() if not is_empty(cell)}
    if named.keys() & {"video", "videos"}:
        raise ConfigError(f"{where} has a video, and p2prl trains only on text and images; remove that column")
    marked = {}
    for name, cell in columns.items():
        if column_name(name) in COLUMNS and not is_empty(cell):
            marked[name] = [mark(each) for each in cell if not is_empty(each)] if isinstance(cell, list) else mark(cell)
        elif is_chat(cell):
            has_column = not named.keys().isdisjoint(COLUMNS)
            marked[name] = [_with_marks(message, mark, where, has_column) for message in cell]
    others = {name: cell for name, cell in columns.items() if column_name(name) not in COLUMNS}
    return _without_images(others | marked, where, reading)


def _may_show(name: str, cell: Any) -> bool:
    if column_name(name) in (*COLUMNS, "video", "videos"):
        return not is_empty(cell)
    messages = [each for each in cell if isinstance(each, dict)] if is_chat(cell) else []
    return any(each.get("images") or any(map(_is_image_part, _parts(each))) for each in messages)


def _parts(message: Mapping[str, Any]) -> list[Any]:
    content = message.get("content")
    return content if isinstance(content, list) else [{"type": "text", "text": content or ""}]


def _source(value: Any) -> Any:
    """Return the bytes or the name in the forms of `datasets`, transformers, OpenAI and Anthropic; None if there is none."""
    for _ in range(MAX_DEPTH):
        if isinstance(value, dict):
            value = next(filter(None, map(value.get, _SOURCES)), None)
    return value


def _mark(value: Any, add: Callable[[Any], str]) -> str:
    """The rows of a converted file have marks already."""
    return value if isinstance(value, str) and marks_in(value) else add(_source(value))


def _with_marks(message: Any, mark: Callable[[Any], str], where: str, has_column: bool) -> Any:
    """Return a message whose images have become parts with text. One that only holds a place becomes `PLACEHOLDER`."""
    if not _may_show("", [message]):
        return message
    if str(message.get("role")).lower() not in ("user", "human"):
        raise ConfigError(f"{where} has an image in a message that is not the user's; move it there, or remove the row")
    beside = message.get("images") or []
    parts = [{"type": "text", "text": mark(each)} for each in (beside if isinstance(beside, list) else [beside])]
    for part in _parts(message):
        if _is_image_part(part) and _source(part) is None and not has_column:
            raise ConfigError(
                f"a message of {where} has a place for an image, and the row has none; add the column image"
            )
        if _is_image_part(part):
            part = {"type": "text", "text": PLACEHOLDER if _source(part) is None else mark(part)}
        parts.append(part)
    return {key: value for key, value in message.items() if key != "images"} | {"content": parts}


def with_images(messages: Sequence[Any], columns: Mapping[str, Any], where: str) -> list[Any]:
    """Put the images of a row's column into the places that its messages hold, or else before the user's first words."""
    cell = next(filter(None, map(columns.get, COLUMNS)), None)
    marks = marks_in(str(cell)) if cell else []
    present = images_of(messages)
    pending = [str(mark) for mark in marks if mark not in present]
    if len(present) + len(pending) > MAX_IMAGES:
        raise ConfigError(f"{where} has more than the {MAX_IMAGES} images that fit into a prompt; take fewer")
    placed = list(messages)
    if not pending:
        return placed
    asked = [number for number, message in enumerate(messages) if message["role"] == "user"]
    num_places = sum(messages[number]["content"].count(PLACEHOLDER) for number in asked)
    if not asked or num_places not in (0, len(pending)):
        raise ConfigError(f"{where} has {len(pending)} images, and its prompt has places for {num_places}; correct it")
    for number in asked if num_places else asked[:1]:
        text = messages[number]["content"] if num_places else PLACEHOLDER * len(pending) + messages[number]["content"]
        placed[number] = messages[number] | {"content": re.sub(PLACEHOLDER, lambda _: pending.pop(0), text)}
    return placed


def unseen(reading: Reading) -> str:
    """Say why the model would not see an image."""
    if reading.images:
        return f"The parameter images is {reading.images}"
    why = NO_MODEL if reading.gallery is None else reading.gallery.refusal
    return f"The model would never see it: {why or 'it gets those in messages, and in a column called image or images'}"


def _without_images(columns: dict[str, Any], where: str, reading: Reading) -> dict[str, Any]:
    """Apply one of the `MODES` to a row. In the known columns, of prompts and answers, a file's name is just text.

    Without a mode, only an image in those columns is refused. Any other may be mere metadata, and stays with a notice.
    """
    mode = reading.images
    if mode == "text":
        return columns
    kept = {}
    for name, cell in columns.items():
        rest = _stripped(cell, (str(name),), reading.known, is_text=False)
        has_image = rest is not cell and rest != cell
        if has_image and not mode and folded(str(name)) not in reading.known:
            notice = (
                f"Column {name!r} of {where} seems to name an image, and is kept as text. {unseen(reading)}. "
                "Check that the tasks can be solved without it. --param images=drop leaves it out."
            )
            reading.guesses.add("images", notice, str(name))
            rest = cell
        elif has_image and mode != "drop":
            raise ConfigError(
                f"column {name!r} of {where} holds an image or other binary data. {unseen(reading)}. {REMEDY}. "
                "To keep the names of files as text, add --param images=text"
            )
        if rest is not _GONE:
            kept[name] = rest
    return kept


def _stripped(value: Any, path: tuple[str, ...], known: Collection[str], *, is_text: bool) -> Any:
    """Return the value without its images, or `_GONE` if it has nothing else. `path` has the keys that lead to it."""
    if is_binary(value) or (path[-1] == "content" and _is_image_part(value)):
        return _GONE
    if _looks_like_image(value, path[-1]):
        return value if is_text or _holds_text(path, known) else _GONE
    if not isinstance(value, list | dict) or not value or len(path) > MAX_DEPTH:
        return value
    is_text = is_text or _holds_text(path, known)
    if isinstance(value, list):
        items = (_stripped(item, (*path, path[-1]), known, is_text=is_text) for item in value)
        return [item for item in items if item is not _GONE] or ("" if path[-1] == "content" else _GONE)
    is_text = is_text and "role" not in value  # a message may have images beside its content
    cells = {key: _stripped(inner, (*path, str(key)), known, is_text=is_text) for key, inner in value.items()}
    return {key: inner for key, inner in cells.items() if inner is not _GONE} or _GONE


def _holds_text(path: tuple[str, ...], known: Collection[str]) -> bool:
    return path[-1] in _TEXT_KEYS or folded(path[-1]) in known or folded(".".join(path)) in known


def _is_image_part(value: Any) -> bool:
    """Whether the value is an image among the parts of a message."""
    return isinstance(value, dict) and (value.get("type") in _PARTS or any(map(value.get, _PARTS)))


def _looks_like_image(value: Any, key: str) -> bool:
    """A name with spaces, an address without a suffix and a table of numbers count only under a key like `image`."""
    if isinstance(value, list):
        return bool(value) and isinstance(value[0], list) and bool(_NAME.search(key))
    if not isinstance(value, str):
        return False
    is_file = len(value) <= MAX_PATH_CHARACTERS and bool(_FILE.search(value))
    if value.startswith(_ENCODED) or (is_file and len(value.split()) == 1):
        return True
    return (is_file or value.startswith(("http://", "https://"))) and bool(_NAME.search(key))
