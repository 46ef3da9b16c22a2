"""Data files as recipes of revision 1 read them: JSONL, Parquet and Arrow as they are, with a tenth of the rows held out.

This file is frozen. Running swarms depend on its prompts and rewards, and newer recipes read the canonical file instead.
"""

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2prl.data.extract import MISSING, extract, wrap
from p2prl.data.rows import parts
from p2prl.data.split import Split
from p2prl.environments.graders.text import Grader
from p2prl.environments.protocol import package_version
from p2prl.errors import ConfigError
from p2prl.runtime.program import install_command
from p2prl.runtime.text import nearest

Row = dict[str, Any]
MAX_LINE_BYTES = 2**24
_PLACEHOLDER = re.compile(r"\{([A-Za-z0-9_ -]+)\}")
_MAX_PROMPT_CHARACTERS = 2**17
_MAX_CHARACTERS = 2**30  # of all prompts: a long template times many rows
_MAX_CHOICES = 26


class RowsEnvironment:
    """Implements `protocol.Environment` and `protocol.Answered`."""

    def __init__(
        self, name: str, prompts: Sequence[str], golds: Sequence[object], grader: Grader, rule: str, data_hash: str
    ) -> None:
        self.name = name
        self.version = package_version(grader.package)
        self.data_hash = data_hash
        self._prompts = prompts
        self._golds = golds  # reference answers, as the grader has parsed them
        self._grader = grader
        self._rule = rule  # the parameter `extract`
        self._split = Split.by_row(data_hash, prompts)  # maps a prompt index to a training or held-out row
        self.num_prompts: int | None = len(self._split.training)
        self.num_held_out = len(self._split.evaluation)

    def prompt(self, index: int) -> str:
        return self._prompts[self._split.place(index)]

    def answer(self, index: int) -> str | None:
        reference = self._grader.reference(self._golds[self._split.place(index)])
        return None if reference is None else wrap(self._rule, reference)

    def reward(self, index: int, answer: str) -> tuple[float, str]:
        extracted = extract(self._rule, answer)
        if extracted is None:
            return 0.0, MISSING[self._rule]
        return self._grader.grade(self._golds[self._split.place(index)], extracted)


def load_rows(
    name: str, path: Path, digest: str, settings: Mapping[str, str], grader: Grader, rule: str
) -> RowsEnvironment:
    prompts = []
    golds = []
    num_characters = 0
    for number, row in enumerate(read_rows(path), 1):
        where = f"row {number} of {path.name}"
        prompts.append(_filled(settings["template"], row, where))
        num_characters += len(prompts[-1])
        if num_characters > _MAX_CHARACTERS:
            raise ConfigError(
                f"the prompts of {path} have more than {_MAX_CHARACTERS} characters; shorten the template"
            )
        golds.append(grader.for_prompt(grader.gold(_value(row, settings["answer"], where), where), prompts[-1]))
    return RowsEnvironment(f"dataset:{name}", prompts, golds, grader, rule, digest)


def _filled(template: str, row: Row, where: str) -> str:
    text = _PLACEHOLDER.sub(lambda match: _as_text(_value(row, match[1], where), where), template)
    if not text.strip() or len(text) > _MAX_PROMPT_CHARACTERS:
        raise ConfigError(f"the prompt of {where} has {len(text)} characters; it takes 1 to {_MAX_PROMPT_CHARACTERS}")
    return text


def _as_text(value: object, where: str) -> str:
    """Return a list, such as choices, as lettered lines."""
    if isinstance(value, list):
        if len(value) > _MAX_CHOICES:
            raise ConfigError(f"{where} has a list of {len(value)}, and there are {_MAX_CHOICES} letters; shorten it")
        return "\n".join(f"{chr(ord('A') + index)}. {item}" for index, item in enumerate(value))
    return str(value)


def _value(row: Row, column: str, where: str) -> object:
    if row.get(column) is None:
        if not row or column in row:
            raise ConfigError(f"{where} has nothing in column {column!r}; fill it or remove the row")
        raise ConfigError(f"{where} has no column {column!r}; did you mean {nearest(column, row)!r}?")
    return row[column]


def read_rows(path: Path) -> list[Row]:
    """Raises ConfigError for an empty or broken file."""
    rows = [row for part in parts(path) for row in (_lines(part) if part.suffix == ".jsonl" else _table(part))]
    if not rows:
        raise ConfigError(f"{path} has no rows; an environment needs at least one")
    return rows


def _lines(path: Path) -> Iterator[Row]:
    with path.open("rb") as file:
        for number, line in enumerate(iter(lambda: file.readline(MAX_LINE_BYTES + 1), b""), 1):
            if len(line) > MAX_LINE_BYTES:
                raise ConfigError(f"line {number} of {path} is longer than {MAX_LINE_BYTES} bytes; is it JSON Lines?")
            if not line.strip():
                continue
            try:
                row = json.loads(line)
            except (ValueError, RecursionError) as error:
                raise ConfigError(f"line {number} of {path} is not JSON: {str(error)[:100]}; correct it") from error
            if not isinstance(row, dict):
                raise ConfigError(f"line {number} of {path} is {type(row).__name__}, not an object; correct it")
            yield row


def _table(path: Path) -> list[Row]:
    try:
        import pyarrow
        import pyarrow.parquet
    except ImportError as error:
        raise ConfigError(
            f"{path.name} needs the package pyarrow; install it with: {install_command('data')}"
        ) from error
    try:
        if path.suffix == ".parquet":
            return pyarrow.parquet.ParquetFile(path).read(use_threads=False).to_pylist()
        with pyarrow.OSFile(str(path), "rb") as source:
            try:
                reader = pyarrow.ipc.open_stream(source)
            except pyarrow.ArrowInvalid:  # arrow has two formats
                source.seek(0)
                reader = pyarrow.ipc.open_file(source)
            return reader.read_all().to_pylist()
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise ConfigError(f"{path} can't be read: {str(error)[:200]}; is it whole?") from error
