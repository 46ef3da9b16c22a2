"""The canonical data file, which travels between peers by hash and needs no reader but JSON's.

It is UTF-8 JSON Lines with sorted columns. A line has the user's columns and these of ours:

    _split      "train" or "test"; test rows are only evaluated on
    _reference  the list of accepted answers, where the data has them
    _system     the row's own system prompt
    _withheld   the names of the columns that members don't get, or get only in part
    _chat       the whole prompt, where a template can't give it, as with tool calls or a begun answer
    _tools      the schemas of the tools that the prompt offers

The last two are JSON text, since chat templates print keys in their order.

A node keeps 8 bytes a row in memory, and reads a row when it is sampled.
"""

import json
import os
import weakref
from array import array
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from p2prl.data.split import Split
from p2prl.errors import ConfigError

SPLIT = "_split"
REFERENCE = "_reference"
SYSTEM = "_system"
CHAT = "_chat"
TOOLS = "_tools"
WITHHELD = "_withheld"
OWN_COLUMNS = (SPLIT, REFERENCE, SYSTEM, WITHHELD)
MAX_BYTES = 2**30
MAX_LINE_BYTES = 2**24
_STARTS = {split: f'{{"{SPLIT}":"{split}"'.encode() for split in ("train", "test")}


def encode_row(split: str, columns: Mapping[str, Any], *, keeps_order: bool = False) -> bytes:
    """Return a row's line. The split comes first, so that a node finds it without parsing the rest.

    With `keeps_order`, only the columns are sorted, and not the keys of objects in them.
    """
    rest = json.dumps(
        dict(sorted(columns.items())), ensure_ascii=False, sort_keys=not keeps_order, separators=(",", ":")
    )
    return _STARTS[split] + b"," + rest[1:].encode() + b"\n"  # `rest` without its opening brace


def is_canonical(path: Path) -> bool:
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return file.read(32).startswith(tuple(_STARTS.values()))


class CanonicalFile:
    """Rows by prompt index. A file with rows of one split alone uses them for both."""

    def __init__(self, path: Path, name: str = "") -> None:
        self._name = name or path.name
        self._descriptor = os.open(path, os.O_RDONLY)  # a temporary file may be deleted from now on
        weakref.finalize(self, os.close, self._descriptor)
        self._offsets = array("I", [0])
        train = array("I")
        test = array("I")
        with path.open("rb") as file:
            for position, line in enumerate(iter(lambda: file.readline(MAX_LINE_BYTES), b"")):
                end = self._offsets[-1] + len(line)
                if end > MAX_BYTES or not line.startswith(tuple(_STARTS.values())):
                    raise ConfigError(
                        f"line {position + 1} of {path} is not as `p2prl recipe new` writes it; run that again"
                    )
                self._offsets.append(end)
                (test if line.startswith(_STARTS["test"]) else train).append(position)
        self.split = Split(training=train or test, evaluation=test or train)

    def row(self, index: int) -> tuple[dict[str, Any], str]:
        """Return the row of a prompt index, and its name for messages."""
        position = self.split.place(index)  # held-out indices map to test rows, others to training rows
        where = f"row {position + 1} of {self._name}"
        start = self._offsets[position]
        try:
            return json.loads(os.pread(self._descriptor, self._offsets[position + 1] - start, start)), where
        except (ValueError, RecursionError) as error:
            raise ConfigError(f"{where} is not valid JSON: {error}; run `p2prl recipe new` again") from None
