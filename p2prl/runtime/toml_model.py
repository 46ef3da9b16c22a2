"""Strict pydantic models for TOML sections, with readable validation errors. Shared by recipes and config.toml."""

import difflib
from collections.abc import Mapping
from typing import get_args

from pydantic import BaseModel, ConfigDict, ValidationError

from p2prl.runtime.text import escape, truncate

MAX_KEY_CHARS = 100


class Section(BaseModel):
    """Rejects unknown keys, infinity and NaN. A field's docstring is its user documentation."""

    model_config = ConfigDict(extra="forbid", frozen=True, use_attribute_docstrings=True, allow_inf_nan=False)


def decode_toml(data: bytes) -> str:
    """Return the text of a file in UTF-8, also with Notepad's byte order mark. Raises UnicodeDecodeError."""
    try:
        return data.decode("utf-8-sig").replace("\r\n", "\n")
    except UnicodeDecodeError as error:
        error.reason = "save the file as UTF-8"
        raise


def explain(error: ValidationError, model: type[BaseModel], advice: Mapping[str, str] = {}) -> str:
    """Describe the first three errors, and suggest the most similar key for an unknown one that has no `advice`."""
    parts = []
    for mistake in error.errors()[:3]:
        key = escape(truncate(".".join(map(str, mistake["loc"])), MAX_KEY_CHARS))
        if mistake["type"] == "extra_forbidden" and (hint := advice.get(str(mistake["loc"][-1]))):
            parts.append(f"unknown key {key!r}. {hint}")
        elif mistake["type"] == "extra_forbidden":
            near = difflib.get_close_matches(str(mistake["loc"][-1]), _keys(model), 1)
            parts.append(f"unknown key {key!r}" + (f" (did you mean {near[0]!r}?)" if near else ""))
        else:
            parts.append(f"{key}: {mistake['msg'].removeprefix('Value error, ')}".removeprefix(": "))
    return "; ".join(parts)


def _keys(model: type[BaseModel]) -> list[str]:
    names: list[str] = []
    for name, field in model.model_fields.items():
        names.append(field.alias or name)
        for kind in (field.annotation, *get_args(field.annotation)):
            if isinstance(kind, type) and issubclass(kind, BaseModel):
                names += _keys(kind)
    return names
