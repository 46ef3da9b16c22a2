"""Read tables as spreadsheets save them: with any separator, title rows, empty rows and repeated headers.

The header is the row with the most `known` names: the lower-case column names that the caller expects.

Cells of CSV files are text. A column becomes numbers, booleans or lists where all its cells are such and nothing is lost.
"""

import ast
import csv
import datetime
import itertools
import json
import re
import warnings
import zipfile
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

from p2prl.environments.data.encoding import open_text
from p2prl.errors import ConfigError

DELIMITERS = ",;\t|"
MAX_TITLE_ROWS = 30
MAX_CELL_CHARACTERS = 2**24
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_DECIMAL = re.compile(r"-?[0-9]{1,15}\.[0-9]{1,15}")

Numbered = tuple[int, Sequence[Any]]  # a row's number in the file, and its cells
TableRow = tuple[str, dict[str, Any], str]  # its location for messages, the cells by column, the sheet


def column_name(name: object) -> str:
    """Return "question" for " Question" and "QUESTION". Names in mixed case, like answerKey, stay."""
    text = " ".join(str(name).replace("\ufeff", "").split())
    return text.lower() if text.isupper() or text.istitle() or text == text.capitalize() else text


def csv_rows(path: Path, known: Collection[str]) -> Iterator[TableRow]:
    csv.field_size_limit(MAX_CELL_CHARACTERS)
    delimiter = _delimiter(path, known)
    parsers: dict[str, list[Callable[[str], Any]]] = {}
    for _, row, _ in _under_header(_csv_cells(path, delimiter), known, path.name):
        for name, cell in row.items():
            candidates = parsers.setdefault(name, [_number, _boolean, _structure])
            parsers[name] = [parse for parse in candidates if not cell or parse(cell) is not None]
    for location, row, sheet in _under_header(_csv_cells(path, delimiter), known, path.name):
        typed = {name: parsers[name][0](cell) if cell and parsers[name] else cell for name, cell in row.items()}
        yield location, typed, sheet


def _csv_cells(path: Path, delimiter: str) -> Iterator[Numbered]:
    with open_text(path) as file:
        reader = csv.reader(file, delimiter=delimiter, skipinitialspace=True, strict=True)
        number = 1
        try:
            for cells in reader:
                yield number, cells
                number += 1
        except csv.Error as error:
            raise ConfigError(
                f"row {number} of {path.name} can't be read: {error}. Put a cell with quotation marks in quotes, and "
                "write the marks inside it twice"
            ) from None


def _delimiter(path: Path, known: Collection[str]) -> str:
    """Return the separator that gives the best header; a table of one column gets that of its suffix."""
    with open_text(path) as file:
        lines = list(itertools.islice(iter(lambda: file.readline(MAX_CELL_CHARACTERS), ""), MAX_TITLE_ROWS))
    default = "," if ".csv" in path.name.lower() else "\t"

    def score(delimiter: str) -> tuple[int, int, bool]:
        rows = [next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), []) for line in lines]
        best = max(rows, key=lambda cells: _num_known(cells, known), default=[])
        return _num_known(best, known), len(best), delimiter == default

    return max(DELIMITERS, key=score)


def _num_known(cells: Sequence[Any], known: Collection[str]) -> int:
    return sum(isinstance(cell, str) and column_name(cell).lower() in known for cell in cells)


def _under_header(rows: Iterable[Numbered], known: Collection[str], name: str, sheet: str = "") -> Iterator[TableRow]:
    """Find the header, and yield the rows below it."""
    tidy = ((number, [_tidy(cell) for cell in cells]) for number, cells in rows)
    filled = ((number, cells) for number, cells in tidy if any(cell is not None for cell in cells))
    start = list(itertools.islice(filled, MAX_TITLE_ROWS))
    if not start:
        return
    scores = [(_num_known(cells, known), sum(cell is not None for cell in cells)) for _, cells in start]
    header_index = scores.index(max(scores))
    header = [None if cell is None else column_name(cell) for cell in start[header_index][1]]
    names = [title for title in header if title is not None]
    if repeated := [title for title in names if names.count(title) > 1]:
        raise ConfigError(f"row {start[header_index][0]} of {name} names the column {repeated[0]!r} twice; rename one")
    for number, cells in itertools.chain(start[header_index + 1 :], filled):
        location = f"row {number} in sheet {sheet!r}" if sheet else f"row {number}"
        if any(cell is not None for cell in cells[len(header) :]):
            raise ConfigError(
                f"{location} of {name} has {len(cells)} cells, and the header {len(header)}; put text that holds the "
                "separator in quotation marks"
            )
        if cells != start[header_index][1]:
            by_column = itertools.zip_longest(header, cells[: len(header)])
            yield location, {column: cell for column, cell in by_column if column is not None}, sheet


def _tidy(cell: Any) -> Any:
    return cell.strip() or None if isinstance(cell, str) else cell


def _number(text: str) -> int | float | None:
    if _INTEGER.fullmatch(text):
        return int(text)
    return float(text) if _DECIMAL.fullmatch(text) and str(float(text)) == text else None


def _boolean(text: str) -> bool | None:
    return {"true": True, "false": False}.get(text.lower())


def _structure(text: str) -> Any:
    """Read a list or an object as JSON or pandas write it. [1, 2] stays text, since it may be an interval."""
    if not re.match(r"""\[\s*["'{]|\{\s*["']""", text):
        return None
    for parse in (json.loads, ast.literal_eval):
        try:
            with warnings.catch_warnings(action="ignore"):
                value = parse(text)
        except (ValueError, SyntaxError, TypeError, RecursionError, MemoryError):
            continue
        return value if isinstance(value, list | dict) else None
    return None


def sheet_rows(path: Path, known: Collection[str]) -> Iterator[TableRow]:
    """Yield the rows of every visible sheet that has a known column, or else those of the first one."""
    import openpyxl

    try:
        with warnings.catch_warnings(action="ignore"):  # about styles and extensions
            book = openpyxl.load_workbook(path, read_only=True, data_only=True)
    except (zipfile.BadZipFile, KeyError, ValueError) as error:
        raise ConfigError(f"{path.name} is no readable xlsx file ({error}); save it again, or as CSV") from None
    try:
        sheets = [sheet for sheet in book.worksheets if sheet.sheet_state == "visible"]
        for sheet in sheets:
            sheet.reset_dimensions()  # pyright: ignore[reportAttributeAccessIssue]  # some programs write wrong ones
        tables = [
            sheet
            for sheet in sheets
            if any(_num_known(cells, known) for cells in sheet.iter_rows(max_row=MAX_TITLE_ROWS, values_only=True))
        ]
        for sheet in tables or sheets[:1]:
            cells = ((number, list(map(_cell, row))) for number, row in enumerate(sheet.iter_rows(), 1))
            yield from _under_header(cells, known, path.name, sheet.title if len(tables) > 1 else "")
    finally:
        book.close()


def _cell(cell: Any) -> Any:
    """Return the value as the sheet shows it: 50% and not 0.5, a day without midnight, nothing for #N/A."""
    value = cell.value
    if cell.data_type == "e":
        return None
    if isinstance(value, str):
        return _structure(value) or value.replace("_x000D_", "")  # xlsx's escape for a carriage return
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat()
    if isinstance(value, int | float) and "%" in (cell.number_format or ""):
        return f"{100 * value:.12g}%"
    if isinstance(value, float):
        return int(value) if value.is_integer() else float(f"{value:.15g}")
    return value
