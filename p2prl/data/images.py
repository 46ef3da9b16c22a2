"""Find the images in a row. A model here reads only text, so it would be trained on questions that it can't answer. Pure."""

import re
from collections.abc import Collection
from typing import Any

from p2prl.data.tables import Reading, folded
from p2prl.errors import ConfigError

MODES = ("refuse", "drop", "text")  # the values of the parameter `images`
REASON = "p2prl trains on text, so the model would never see it"
REMEDY = "If the tasks can be solved without images, leave them out with --param images=drop"
MAX_DEPTH = 8
MAX_PATH_CHARACTERS = 2048
_FILE = re.compile(r"\.(?:png|jpe?g|gif|webp|bmp|tiff?|avif|heic|dcm|svg)(?:[?#]\S*)?\s*$", re.IGNORECASE)
_ENCODED = ("data:image/", "iVBORw0KGgo", "/9j/4", "R0lGOD", "UklGR")  # a data URL; PNG, JPEG, GIF and WebP in base64
_NAME = re.compile(r"(?<!docker_)image|img|picture|photo|screenshot|(?<!con)figure|pixel_values", re.IGNORECASE)
_TEXT_KEYS = ("content", "value", "tools", "tool_calls", "function_call", "tests")
_PARTS = ("image", "image_url", "input_image")
_GONE = object()


def is_binary(value: object) -> bool:
    """Whether the value is bytes, or an image of the library PIL."""
    return isinstance(value, bytes | bytearray) or type(value).__module__.startswith("PIL.")


def without_images(columns: dict[str, Any], where: str, reading: Reading) -> dict[str, Any]:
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
                f"Column {name!r} of {where} seems to name an image, and is kept as text. {REASON}: check that the "
                "tasks can be solved without it. --param images=drop leaves it out."
            )
            reading.guesses.add("images", notice, str(name))
            rest = cell
        elif has_image and mode != "drop":
            raise ConfigError(
                f"column {name!r} of {where} holds an image or other binary data. {REASON}. {REMEDY}. To keep the "
                "names of files as text, add --param images=text"
            )
        if rest is not _GONE:
            kept[name] = rest
    return kept


def _stripped(value: Any, path: tuple[str, ...], known: Collection[str], *, is_text: bool) -> Any:
    """Return the value without its images, or `_GONE` if it has nothing else. `path` has the keys that lead to it."""
    if is_binary(value) or _is_part(value, path[-1]):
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


def _is_part(value: Any, key: str) -> bool:
    """Whether the value is an image among the parts of a message."""
    return key == "content" and isinstance(value, dict) and (value.get("type") in _PARTS or any(map(value.get, _PARTS)))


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
