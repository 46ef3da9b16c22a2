"""Copy a canonical file without the columns that nothing reads, since every member of a swarm can read that file.

The rows, their order and their sides stay. Each row names the columns that it has lost wholly or in part, so that code which
asks for one gets an error, and no missing value.
"""

from collections.abc import Collection, Iterator, Mapping, Set
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import msgspec

from p2prl.data import images
from p2prl.data.canonical import CHAT, OWN_COLUMNS, REFERENCE, SPLIT, TOOLS, WITHHELD, encode_row
from p2prl.data.guesses import Guesses
from p2prl.data.layout import Layout, recognise
from p2prl.data.prompt_template import is_chat
from p2prl.data.tables import folded
from p2prl.errors import ConfigError
from p2prl.models.images.marks import marks_in

_OURS = (*OWN_COLUMNS, CHAT, TOOLS)
_OF_MESSAGES = ("role", "from", "content", "value", "tool_calls", "tool_call_id", "function_call")


@dataclass(frozen=True)
class Readers:
    """What reads a data set's rows. `named` are the columns that the founder lists, and those that their code looks up."""

    template: str
    answer: str = ""  # the column of references, if the founder has chosen it
    grader: str = ""
    has_code: bool = False
    named: Collection[str] = ()


def read_stored(path: Path) -> Iterator[dict[str, Any]]:
    with path.open("rb") as lines:
        yield from map(msgspec.json.decode, lines)


def column_names(path: Path) -> tuple[list[str], list[str]]:
    """Return the founder's columns that a canonical file has, and those that it withholds."""
    present = set[str]()
    withheld = set[str]()
    for row in read_stored(path):
        present.update(row)
        withheld.update(row.get(WITHHELD, ()))
    return sorted(present.difference(_OURS)), sorted(withheld)


def shed(source: Path, target: Path, readers: Readers) -> set[str]:
    """Write what `readers` read of `source`, and return the names of the columns that lose something by that."""
    named = set(map(str.casefold, readers.named))
    layout = _layout(source, readers)
    is_answer_named = layout.answer.partition(".")[0].casefold() in named
    has_reference = not readers.has_code or bool(readers.answer) or is_answer_named or "reference" in named
    used = layout.used if has_reference else Layout(layout.template, system=layout.system).used
    lost = set[str]()
    with target.open("wb") as output:
        for row in read_stored(source):
            split = row.pop(SPLIT)
            kept = _parts(row, used | {"tools"} if TOOLS in row else used)
            kept |= {name: value for name, value in row.items() if name in _OURS or name.casefold() in named}
            kept |= {name: row[name] for name in images.COLUMNS if name in row and _is_shown(row[name])}
            withheld = {name for name, value in row.items() if name not in kept or kept[name] != value}
            if not has_reference and kept.pop(REFERENCE, None) and "reference" not in kept:
                withheld.add("reference")
            if withheld:
                kept[WITHHELD] = sorted(withheld.union(row.get(WITHHELD, ())))
                lost |= withheld
            output.write(encode_row(split, kept, keeps_order=True))
    return lost


def _is_shown(cell: Any) -> bool:
    """A row without an image keeps its empty cell, which a reward function may get."""
    return not cell or bool(marks_in(str(cell)))


def _layout(source: Path, readers: Readers) -> Layout:
    """The rows hold their references and system prompts, so the columns that gave those are kept only if they are clear."""
    first = next((row for row in read_stored(source) if row[SPLIT] == "train"), None) or next(read_stored(source), {})
    with suppress(ConfigError):
        found = recognise(first, "", Guesses(), readers.template, readers.answer, readers.grader, readers.has_code)
        return Layout(readers.template, found.answer, system=found.system)
    return Layout(readers.template)


def _parts(columns: Mapping[str, Any], used: Set[str], prefix: str = "") -> dict[str, Any]:
    """Return the used columns, the used parts of objects, and chats without what else their messages carry."""
    kept: dict[str, Any] = {}
    for key, value in columns.items():
        name = folded(prefix + key)
        if name in used and is_chat(value) and all(isinstance(turn, dict) for turn in value):
            has_text = all(turn.keys() & {"content", "value", "tool_calls"} for turn in value)
            turns = [{part: turn[part] for part in turn if part in _OF_MESSAGES} for turn in value]
            kept[key] = turns if has_text else value
        elif name in used:
            kept[key] = value
        elif isinstance(value, dict) and any(each.startswith(f"{name}.") for each in used):
            kept[key] = _parts(value, used, f"{name}.")
    return kept
