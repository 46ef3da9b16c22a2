"""Stream the rows of a user's data file: JSON, JSON Lines, CSV, TSV, xlsx, Parquet or Arrow.

Every format gives the same rows for the same table: JSON values under tidy column names, without empty rows.
"""

import itertools
import json
import math
import re
from collections.abc import Generator, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from p2prl.data.encoding import MAX_BYTES, check_expansion
from p2prl.data.images import REMEDY, is_binary, read_images, unseen
from p2prl.data.prompt_template import is_chat
from p2prl.data.sheets import sheet_rows
from p2prl.data.tables import Reading, column_name, csv_rows, num_known
from p2prl.errors import ConfigError

JSON_SUFFIXES = (".jsonl", ".ndjson", ".json")
CSV_SUFFIXES = (".csv", ".tsv", ".tab")
ARROW_SUFFIXES = (".parquet", ".arrow")
SUFFIXES = (*JSON_SUFFIXES, *CSV_SUFFIXES, ".xlsx", *ARROW_SUFFIXES)
MAX_ROW_CHARACTERS = 2**24
MAX_ROW_VALUES = 2**21  # in all lists and objects of a row
MAX_DEPTH = 32
_BATCH_ROWS = 32  # few, since a dictionary-encoded cell is copied for each row
_SPACE = re.compile(r"[\s,\ufeff\x1a]*")  # between rows; joined files have a byte order mark there
_DECODER = json.JSONDecoder(strict=False)
_LONE_SURROGATE = re.compile("[\ud800-\udfff]")

Columns = dict[str, Any]


class Row(NamedTuple):
    """`where` names the row in messages. `part` is the name of its sheet or JSON key, which may be that of a split."""

    where: str
    columns: Columns
    part: str = ""


def suffix_of(name: str) -> str:
    """Return a file's format, like ".csv" for "Train.CSV.gz"; "" if no reader takes it."""
    suffix = Path(name.lower().removesuffix(".gz")).suffix
    return suffix if suffix in SUFFIXES else ""


def read_rows(path: Path, reading: Reading) -> Generator[Row]:
    suffix = suffix_of(path.name)
    if not suffix:
        advice = "save it as .xlsx or CSV" if path.suffix.lower() in (".xls", ".ods") else "convert it to one of them"
        raise ConfigError(f"{path.name} ends in none of {', '.join(SUFFIXES)}; {advice}")
    if not path.is_file():
        raise ConfigError(f"{path} is not a regular file; name a data file")
    if path.stat().st_size > MAX_BYTES:
        raise ConfigError(f"{path.name} has more than the {MAX_BYTES:,} bytes that fit; take a part of it")
    if suffix in JSON_SUFFIXES:
        rows = _json_rows(path, reading)
    elif suffix in ARROW_SUFFIXES:
        rows = arrow_rows(path)
    else:
        rows = csv_rows(path, reading) if suffix in CSV_SUFFIXES else sheet_rows(path, reading)
    file_name = path.name
    folder = path.parent
    try:
        for location, value, part in rows:
            where = f"{location} of {file_name}"
            if not isinstance(value, dict):
                raise ConfigError(f'{where} is not an object with columns; write it like {{"question": "..."}}')
            _check_size(value, where)
            cells = read_images(value, where, reading, folder)
            if sum(len(cell) for cell in cells.values() if isinstance(cell, str)) > MAX_ROW_CHARACTERS:
                raise _too_long(where)
            columns = {column_name(name): _plain(cell, where, reading) for name, cell in cells.items()}
            if len(columns) < len(cells):
                raise ConfigError(f"{where} has columns whose names differ only in case or spaces; rename one")
            if any(cell not in (None, "") for cell in columns.values()):
                yield Row(where=where, columns=columns, part=part)
    except OSError as error:
        raise ConfigError(f"can't read {path}: {error.strerror or error}; check the file and its rights") from None


def _too_long(where: str) -> ConfigError:
    return ConfigError(f"{where} is longer than {MAX_ROW_CHARACTERS:,} characters; shorten or remove it")


def _check_size(row: Columns, where: str) -> None:
    """Count a row's values by the lengths of its lists, before each of them is visited."""
    pending: list[Any] = [row]
    count = 0
    while pending:
        value = pending.pop()
        if (count := count + len(value)) > MAX_ROW_VALUES:
            raise ConfigError(f"{where} has more than {MAX_ROW_VALUES:,} values; shorten or remove it")
        pending += (
            each for each in (value.values() if isinstance(value, dict) else value) if isinstance(each, list | dict)
        )


def _plain(value: Any, where: str, reading: Reading, depth: int = 0) -> Any:
    """Return the value as JSON can hold it. NaN, which pandas writes for an empty cell, becomes None."""
    if isinstance(value, str):
        text = value.replace("\r\n", "\n")
        return text if text.isascii() else _LONE_SURROGATE.sub("?", text)
    if value is None or isinstance(value, int):
        return value
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if depth > MAX_DEPTH:
        raise ConfigError(f"{where} is nested more than {MAX_DEPTH} deep; flatten it")
    if is_binary(value):
        raise ConfigError(f"{where} holds binary data, such as an image. {unseen(reading)}. {REMEDY}")
    if isinstance(value, dict):
        return {str(key): _plain(inner, where, reading, depth + 1) for key, inner in value.items()}
    if isinstance(value, list | tuple):
        return [_plain(inner, where, reading, depth + 1) for inner in value]
    return str(value)  # dates and decimals


def _json_rows(path: Path, reading: Reading) -> Iterator[tuple[str, Any, str]]:
    """Read JSON Lines or one JSON document; the content decides, since both go by either suffix."""
    with reading.open(path) as file:
        lines = enumerate(iter(lambda: file.readline(MAX_ROW_CHARACTERS + 1), ""), 1)
        filled = ((number, line) for number, line in lines if not _SPACE.fullmatch(line))
        start = list(itertools.islice(filled, 2))
        if start and start[0][1].lstrip().startswith("{") and len(start[0][1]) > MAX_ROW_CHARACTERS:
            rest = itertools.dropwhile(
                lambda part: not part.endswith("\n"), (line for _, line in itertools.chain(start, filled))
            )
            if next(itertools.islice(rest, 1, None), "").startswith(
                "{"
            ):  # It is JSON Lines, and no wrapper in one line.
                raise _too_long(f"line {start[0][0]} of {path.name}")
        elif len(start) == 2 and all(line.lstrip().startswith("{") for _, line in start) and _is_line(start[0][1]):
            for number, line in itertools.chain(start, filled):
                yield f"line {number}", _json_line(line, f"line {number} of {path.name}"), ""
            return
        file.seek(0)
        text = file.read()
    for number, (value, part) in enumerate(_document(text, path.name, reading), 1):
        yield f"row {number}", value, part


def _is_line(text: str) -> bool:
    return len(text) <= MAX_ROW_CHARACTERS and text.rstrip().rstrip(",").endswith("}")


def _json_line(line: str, where: str) -> Any:
    if len(line) > MAX_ROW_CHARACTERS:
        raise _too_long(where)
    try:
        return _DECODER.decode(line.strip().lstrip("\ufeff").rstrip(","))
    except (ValueError, RecursionError) as error:
        raise _not_json(where, error) from None


def _not_json(where: str, error: Exception) -> ConfigError:
    why = error.msg if isinstance(error, json.JSONDecodeError) else "it is nested too deeply, or a number is too long"
    advice = "write each backslash twice, as in \\\\sqrt" if "escape" in why else "correct it"
    return ConfigError(f"{where} is not valid JSON: {why}; {advice}")


def _document(text: str, name: str, reading: Reading) -> Iterator[tuple[Any, str]]:
    """Yield the items of a top-level array one at a time, or the rows of the objects that follow each other."""
    at = _skip(text, 0)
    in_array = text.startswith("[", at)
    at = _skip(text, at + in_array)
    is_first = True
    while at < len(text) and not (in_array and text[at] == "]"):
        try:
            value, end = _DECODER.raw_decode(text, at)
        except (ValueError, RecursionError) as error:
            line = text.count("\n", 0, getattr(error, "pos", at)) + 1
            raise _not_json(f"line {line} of {name}", error) from None
        at = _skip(text, end)
        is_alone = is_first and not in_array and at == len(text)
        yield from _unwrapped(value, name, reading) if is_alone and isinstance(value, dict) else [(value, "")]
        is_first = False
    if in_array and (at == len(text) or _skip(text, at + 1) < len(text)):
        raise ConfigError(f"the list in {name} does not end where the file does; is the file whole?")


def _skip(text: str, at: int) -> int:
    space = _SPACE.match(text, at)
    return space.end() if space else at


def _unwrapped(value: Columns, file_name: str, reading: Reading) -> list[tuple[Any, str]]:
    """Return the rows of a file that is one object: {"data": [...]}, {"train": [...], ...}, columns, or one row."""
    header = value.get("columns")
    cells = value.get("data", value.get("rows"))
    if (
        isinstance(header, list) and isinstance(cells, list) and all(isinstance(row, list) for row in cells)
    ):  # pandas' split
        if ragged := [number for number, row in enumerate(cells, 1) if len(row) != len(header)]:
            raise ConfigError(f"row {ragged[0]} of {file_name} has another number of cells than `columns`; correct it")
        return [(dict(zip(map(str, header), row, strict=True)), "") for row in cells]
    if tables := dict(_tables(value, reading)):
        chosen = {key: rows for key, rows in tables.items() if num_known(list(rows[0]), reading.known)} or tables
        beside = [key for key, inner in value.items() if isinstance(inner, str) and " " in inner]
        if unread := [*(key for key in tables if key not in chosen), *beside]:
            text = (
                f"the rows of {file_name} are read from {', '.join(chosen)[:200]}; not read: {', '.join(unread)[:200]}"
            )
            reading.guesses.add("wrapper", text, file_name)
        return [(row, key) for key, rows in chosen.items() for row in rows]
    columns = list(value.values())
    if columns and all(isinstance(column, dict) and column.keys() == columns[0].keys() for column in columns):
        if all(key.isdecimal() for key in columns[0]):  # pandas' default
            return [({name: column[key] for name, column in value.items()}, "") for key in columns[0]]
        return [(row, "") for row in columns]  # rows by id
    if len(columns) > 1 and all(isinstance(column, list) and len(column) == len(columns[0]) for column in columns):
        return [(dict(zip(value, cells, strict=True)), "") for cells in zip(*columns, strict=True)]
    return [(value, "")]


def _tables(value: Columns, reading: Reading, path: str = "") -> Iterator[tuple[str, list[Columns]]]:
    """Yield the lists of rows in a wrapper, by their paths. A row's own lists, such as messages or tests, are not such."""
    texts = [key for key, inner in value.items() if isinstance(inner, str) or is_chat(inner)]
    is_row = num_known(texts, reading.known) > 0
    for key, inner in value.items():
        if isinstance(inner, list) and inner and all(isinstance(item, dict) for item in inner):
            is_messages = is_chat(inner) and bool(inner[0].keys() & {"content", "value"})
            has_own_task = num_known(list(inner[0].keys() - {"input", "output", "text", "label"}), reading.known) > 1
            if not is_messages and (has_own_task or not is_row):
                yield path + key, inner
        elif isinstance(inner, dict) and not is_row and not all(map(str.isdecimal, inner)) and path.count("/") < 2:
            yield from _tables(inner, reading, f"{path}{key}/")


def arrow_rows(path: Path) -> Iterator[tuple[str, Any, str]]:
    import pyarrow
    import pyarrow.parquet

    try:
        with pyarrow.OSFile(str(path), "rb") as source:
            start = source.read(6)
            source.seek(0)
            if start.startswith(b"PAR1") or suffix_of(path.name) == ".parquet":
                table = pyarrow.parquet.ParquetFile(source)
                groups = map(table.metadata.row_group, range(table.num_row_groups))
                check_expansion(path, max((group.total_byte_size for group in groups), default=0))
                batches = table.iter_batches(_BATCH_ROWS, use_threads=False)
            elif start == b"ARROW1":
                reader = pyarrow.ipc.open_file(source)
                batches = map(reader.get_batch, range(reader.num_record_batches))
            else:
                batches = pyarrow.ipc.open_stream(source)
            rows = (row for batch in batches for row in batch.to_pylist())
            for number, row in enumerate(rows, 1):
                yield f"row {number}", row, ""
    except ConfigError, MemoryError:
        raise
    except (pyarrow.ArrowException, ValueError, OverflowError) as error:
        raise ConfigError(f"{path.name} can't be read: {str(error)[:200]}; is the file whole?") from None
