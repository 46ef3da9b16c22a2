"""Read tables as spreadsheets save them: with any separator, title rows, empty rows and repeated headers.

The header is the row with the most `known` names: the `folded` column names that the caller expects.

Cells of CSV files are text. A column becomes numbers, booleans or lists where all its cells are such and nothing is lost.
"""

import ast
import csv
import itertools
import json
import re
import warnings
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from functools import lru_cache
from pathlib import Path
from typing import Any, TextIO

from p2prl.data.encoding import open_text
from p2prl.data.gallery import Gallery
from p2prl.data.guesses import Guesses
from p2prl.data.totals import mark_totals
from p2prl.errors import ConfigError

DELIMITERS = ",;\t|"
MAX_TITLE_ROWS = 30
MAX_TABLE_COLUMNS = 1000
MAX_HEADER_CHARACTERS = 2**16
MAX_CACHED_NAMES = 1024  # Every row repeats the same few column names.
MAX_CELL_CHARACTERS = 2**24
MAX_LITERAL_CHARACTERS = 2**20  # of a list in Python's notation, whose parser takes far more memory than JSON's
_INTEGER = re.compile(r"0|-?[1-9][0-9]{0,17}")
_DECIMAL = re.compile(r"-?[0-9]{1,15}\.[0-9]{1,15}")

Numbered = tuple[int, Sequence[Any]]  # a row's number in the file, and its cells
TableRow = tuple[str, dict[str, Any], str]  # its location for messages, the cells by column, the sheet


@dataclass(frozen=True)
class Reading:
    """How to read a data set's files. `encoding` and `sheet` are the user's choices, if any."""

    known: Collection[str] = ()
    encoding: str = ""
    sheet: str = ""
    guesses: Guesses = field(default_factory=Guesses)
    images: str = "text"  # one of `images.MODES`, or "" to decide by the column
    gallery: Gallery | None = None

    def open(self, path: Path) -> AbstractContextManager[TextIO]:
        remedy = "save it as UTF-8, or name its encoding, like --param encoding=cp1252 or encoding=utf-16"
        return open_text(path, self.encoding, remedy)


class _BadQuotes(ConfigError):
    pass


@lru_cache(MAX_CACHED_NAMES, typed=True)
def column_name(name: object) -> str:
    """Return "question" for " Question" and "QUESTION". Names in mixed case, like answerKey, stay."""
    text = " ".join(str(name).replace("\ufeff", "").split())
    return text.lower() if text.isupper() or text.istitle() or text == text.capitalize() else text


@lru_cache(MAX_CACHED_NAMES)
def folded(name: str) -> str:
    """Return what "Correct Answer", correct_answer and correctAnswer have in common."""
    return "".join(name.split()).replace("_", "").replace("-", "").casefold()


def csv_rows(path: Path, reading: Reading) -> Iterator[TableRow]:
    csv.field_size_limit(MAX_CELL_CHARACTERS)
    delimiter = _delimiter(path, reading)

    def rows(has_quotes: bool) -> Iterator[TableRow]:
        return under_header(_csv_cells(path, reading, delimiter, has_quotes), reading, path.name)

    has_quotes = True
    try:
        parsers = _parsers(rows(has_quotes))
    except _BadQuotes:
        if delimiter != "\t":
            raise
        has_quotes = False
        parsers = _parsers(rows(has_quotes))
        reading.guesses.add(
            "quotes", f"the quotation marks in {path.name} don't enclose cells, so they are kept as text"
        )
    for location, row, sheet in rows(has_quotes):
        typed = {name: parsers[name][0](cell) if cell and parsers[name] else cell for name, cell in row.items()}
        yield location, typed, sheet


def _parsers(rows: Iterable[TableRow]) -> dict[str, list[Callable[[str], Any]]]:
    """Return the parsers that take every cell of a column."""
    parsers: dict[str, list[Callable[[str], Any]]] = {}
    for _, row, _ in rows:
        for name, cell in row.items():
            if candidates := parsers.setdefault(name, [_number, _boolean, structure]):
                parsers[name] = [parse for parse in candidates if not cell or parse(cell) is not None]
    return parsers


def _lines(file: TextIO, name: str) -> Iterator[str]:
    for number, line in enumerate(iter(lambda: file.readline(MAX_CELL_CHARACTERS + 1), ""), 1):
        if len(line) > MAX_CELL_CHARACTERS:
            raise ConfigError(f"line {number} of {name} is longer than {MAX_CELL_CHARACTERS:,} characters; shorten it")
        yield line


def _csv_cells(path: Path, reading: Reading, delimiter: str, has_quotes: bool) -> Iterator[Numbered]:
    quoting = csv.QUOTE_MINIMAL if has_quotes else csv.QUOTE_NONE
    with reading.open(path) as file:
        reader = csv.reader(
            _lines(file, path.name), delimiter=delimiter, quoting=quoting, skipinitialspace=True, strict=True
        )
        number = 1
        try:
            for cells in reader:
                if any(cells[MAX_TABLE_COLUMNS:]):
                    raise ConfigError(
                        f"row {number} of {path.name} has more than {MAX_TABLE_COLUMNS:,} cells; remove some"
                    )
                yield number, cells[:MAX_TABLE_COLUMNS]
                number += 1
        except csv.Error as error:
            raise _BadQuotes(
                f"row {number} of {path.name} can't be read: {error}. Put a cell with quotation marks in quotes, and "
                "write the marks inside it twice"
            ) from None


def _delimiter(path: Path, reading: Reading) -> str:
    """Return the separator that gives the best header; a table of one column gets that of its suffix."""
    known = reading.known
    with reading.open(path) as file:
        lines = [line[:MAX_HEADER_CHARACTERS] for line in itertools.islice(_lines(file, path.name), MAX_TITLE_ROWS)]
    default = "," if ".csv" in path.name.lower() else "\t"

    def score(delimiter: str) -> tuple[int, int, bool]:
        rows = [next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), []) for line in lines]
        best = max(rows, key=lambda cells: num_known(cells, known), default=[])
        return num_known(best, known), len(best), delimiter == default

    return max(DELIMITERS, key=score)


def num_known(cells: Sequence[Any], known: Collection[str]) -> int:
    return sum(isinstance(cell, str) and folded(column_name(cell)) in known for cell in cells)


def under_header(
    rows: Iterable[Numbered], reading: Reading, name: str, sheet: str = "", *, has_margin: bool = False
) -> Iterator[TableRow]:
    """Find the header, and yield the rows below it. With `has_margin`, cells beside the table are remarks, not mistakes."""
    tidy = ((number, [_tidy(cell) for cell in cells]) for number, cells in rows)
    filled = ((number, cells) for number, cells in tidy if any(cell is not None for cell in cells))
    start = list(itertools.islice(filled, MAX_TITLE_ROWS))
    if not start:
        return
    header_index = _find_header([cells for _, cells in start], reading.known, has_margin)
    header = [None if cell is None else column_name(cell) for cell in start[header_index][1]]
    names = [title for title in header if title is not None]
    if repeated := [title for title in names if names.count(title) > 1]:
        raise ConfigError(f"row {start[header_index][0]} of {name} names the column {repeated[0]!r} twice; rename one")
    titles = start[header_index][1]
    below = start[header_index + 1 :]
    if below and sum(cell is not None and cell == title for cell, title in zip(below[0][1], titles, strict=False)) > 1:
        del below[0]  # the lower half of a header with merged cells
    for number, cells, is_total in mark_totals(itertools.chain(below, filled), len(header)):
        location = f"row {number} in sheet {sheet!r}" if sheet else f"row {number}"
        if any(cell is not None for cell in cells[len(header) :]):
            if not has_margin:
                raise ConfigError(
                    f"{location} of {name} has {len(cells)} cells, and the header {len(header)}; put text that holds the "
                    "separator in quotation marks"
                )
            text = f"{location} of {name} has a cell beside the table, and such cells are not read"
            reading.guesses.add("margin", f"{text}. To read one, give its column a name", name)
        if is_total:
            text = f"{location} of {name} is taken for a row of totals, and such rows are left out"
            reading.guesses.add("totals", f"{text}. To keep one, save the data as JSONL", name)
        elif cells != titles:
            by_column = itertools.zip_longest(header, cells[: len(header)])
            yield location, {column: cell for column, cell in by_column if column is not None}, sheet


def _find_header(rows: Sequence[Sequence[Any]], known: Collection[str], has_margin: bool) -> int:
    """Return the place of the first row with the most known names, and among those with the most cells."""
    filled = [{column for column, cell in enumerate(cells) if cell is not None} for cells in rows]
    scores = [(num_known(cells, known), len(columns)) for cells, columns in zip(rows, filled, strict=True)]
    best = scores.index(max(scores))
    if not has_margin or scores[best][0]:
        return best
    # A remark makes its row the widest. The header is then a row of texts above it that spans the table.
    table = {column for column in filled[best] if 2 * sum(column in columns for columns in filled) > len(rows)}
    for index in range(best if len(table) > 1 else 0):
        if table <= filled[index] and all(isinstance(rows[index][column], str) for column in filled[index]):
            return index
    return best


def _tidy(cell: Any) -> Any:
    return cell.strip() or None if isinstance(cell, str) else cell


def _number(text: str) -> int | float | None:
    if _INTEGER.fullmatch(text):
        return int(text)
    return float(text) if _DECIMAL.fullmatch(text) and str(float(text)) == text else None


def _boolean(text: str) -> bool | None:
    return {"true": True, "false": False}.get(text.lower())


def structure(text: str) -> Any:
    """Read a list or an object as JSON or pandas write it. [1, 2] stays text, since it may be an interval."""
    if not re.match(r"""\[\s*["'{]|\{\s*["']""", text):
        return None
    for parse in (json.loads, ast.literal_eval) if len(text) <= MAX_LITERAL_CHARACTERS else (json.loads,):
        try:
            with warnings.catch_warnings(action="ignore"):
                value = parse(text)
        except ValueError, SyntaxError, TypeError, RecursionError, MemoryError:
            continue
        return value if isinstance(value, list | dict) else None
    return None
