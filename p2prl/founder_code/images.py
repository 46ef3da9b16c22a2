"""Give a founder's code the images of a row as TRL does: as Pillow's images, in their columns and in the prompt."""

import sys
from collections.abc import Mapping, Sequence
from typing import Any

from p2prl.data.images import COLUMNS
from p2prl.models.images.marks import marks_in, replace_marks, with_parts
from p2prl.models.images.processor import as_picture
from p2prl.records import Pixels

NO_IMAGE_RESULTS = "only a prompt can have images, and no result of a tool"


def columns_with_pictures(columns: dict[str, Any], images: Sequence[Pixels]) -> dict[str, Any]:
    def shown(cell: Any) -> Any:
        if isinstance(cell, list):
            return list(map(shown, cell))
        return next(iter(_pictures(cell, images)), cell) if isinstance(cell, str) else cell

    return columns | {name: shown(columns[name]) for name in COLUMNS if images and name in columns}


def prompt_with_pictures(
    messages: Sequence[dict[str, Any]], images: Sequence[Pixels], *, as_parts: bool = True
) -> list[dict[str, Any]]:
    """Where there are images, every message has a list of parts. Without `as_parts`, it has its text alone."""
    if not images:
        return list(messages)
    if not as_parts:
        return [each | {"content": replace_marks(each["content"], lambda mark: "")} for each in messages]
    return [_with_pictures(each, images) for each in messages]


def _with_pictures(message: Mapping[str, Any], images: Sequence[Pixels]) -> dict[str, Any]:
    pictures = iter(_pictures(message["content"], images))
    content = with_parts(message)["content"]
    parts = [{"type": "text", "text": content}] if isinstance(content, str) else content
    return {**message, "content": [each if "text" in each else each | {"image": next(pictures)} for each in parts]}


def _pictures(text: str, images: Sequence[Pixels]) -> list[Any]:
    by_hash = {each.hash: each for each in images}
    return [as_picture(by_hash[mark.hash]) for mark in marks_in(text)]


def holds_image(result: Any) -> bool:
    pillow = sys.modules.get("PIL.Image")
    return any(
        (pillow and isinstance(each, pillow.Image))
        or (type(each) is dict and each.get("type") == "image" and "image" in each)
        for each in (result if type(result) is list else [result])
    )
