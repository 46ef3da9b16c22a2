"""Read the sheets of an xlsx workbook, with each cell as the sheet shows it. A merged cell counts in each of its rows."""

import contextlib
import datetime
import itertools
import re
import warnings
import zipfile
import zlib
from collections.abc import Iterator
from decimal import ROUND_HALF_UP, Decimal
from fractions import Fraction
from pathlib import Path
from typing import Any
from xml.etree.ElementTree import iterparse

from p2prl.data.encoding import check_expansion
from p2prl.data.tables import (
    MAX_TABLE_COLUMNS,
    MAX_TITLE_ROWS,
    Numbered,
    Reading,
    TableRow,
    num_known,
    structure,
    under_header,
)
from p2prl.errors import ConfigError

_DECORATION = re.compile(r'"[^"]*"|\[[^\]]*\]|[\\_*].')  # of a number format: text, colours, currencies, padding


def sheet_rows(path: Path, reading: Reading) -> Iterator[TableRow]:
    """Yield the rows of the sheet that the user named, or of all visible ones that have a header of known columns."""
    try:
        with zipfile.ZipFile(path) as archive:
            check_expansion(path, sum(info.file_size for info in archive.infolist()))
        with _open(path, has_values=True) as book:
            tables = _tables(book, path.name, reading)
            for sheet in tables:
                title = sheet.title if len(tables) > 1 else ""
                yield from under_header(_cells(sheet, path, reading), reading, path.name, title, has_margin=True)
    except ConfigError:
        raise
    except (zipfile.BadZipFile, zlib.error, LookupError, ValueError, TypeError, SyntaxError) as error:
        raise ConfigError(f"{path.name} is not a readable xlsx file ({error}); save it again, or as CSV") from None


def _open(path: Path, has_values: bool) -> Any:
    """A cell gives its saved value or its formula, never both."""
    import openpyxl

    with warnings.catch_warnings(action="ignore"):  # about styles and extensions
        book: Any = openpyxl.load_workbook(path, read_only=True, data_only=has_values)
    for sheet in book.worksheets:
        sheet.reset_dimensions()  # some programs write wrong ones
    return contextlib.closing(book)


def _tables(book: Any, name: str, reading: Reading) -> list[Any]:
    if reading.sheet:
        if reading.sheet not in book.sheetnames:
            raise ConfigError(f"{name} has no sheet {reading.sheet!r}; name one of {', '.join(book.sheetnames)}")
        return [book[reading.sheet]]
    scores = {}
    for sheet in book.worksheets:
        top = [[cell.value for cell in row] for _, row in itertools.islice(_stored_rows(sheet), MAX_TITLE_ROWS)]
        if sheet.sheet_state == "visible" and top:
            # A sheet that explains the columns has their names below each other, so only one in a row.
            scores[sheet] = min(2, max(num_known(cells, reading.known) for cells in top))
    tables = [sheet for sheet, score in scores.items() if score and score == max(scores.values())] or list(scores)[:1]
    if len(scores) > 1:
        skipped = ", ".join(sheet.title for sheet in scores if sheet not in tables)
        text = f"of the sheets of {name}, these are read: {', '.join(sheet.title for sheet in tables)}"
        reading.guesses.add(
            "sheets", f"{text}{skipped and f'; not {skipped}'}. To choose one: --param sheet=NAME", name
        )
    return tables


def _stored_rows(sheet: Any) -> Iterator[tuple[int, list[Any]]]:
    """Yield the numbers and cells of the rows that the file holds. `iter_rows` would make up all cells between those."""
    from openpyxl.cell.read_only import ReadOnlyCell
    from openpyxl.worksheet._reader import WorkSheetParser

    book = sheet.parent
    formats = {"date_formats": book._date_formats, "timedelta_formats": book._timedelta_formats}
    with sheet._get_source() as source:
        parser: Any = WorkSheetParser(source, sheet._shared_strings, book.data_only, book.epoch, **formats)
        for number, cells in parser.parse():
            yield number, [ReadOnlyCell(sheet, **cell) for cell in cells]


def _cells(sheet: Any, path: Path, reading: Reading) -> Iterator[Numbered]:
    formulas: set[str] | None = None  # read only if a cell is stored without a value
    merged = _merged_down(sheet)
    spanning: dict[int, tuple[int, Any]] = {}  # by column: the last row of a merged cell, and its value
    for number, row in _stored_rows(sheet):
        values = list(map(_shown, row))
        for cell, (value, is_rounded) in zip(row, values, strict=True):
            if is_rounded:
                text = (
                    f"cell {cell.coordinate} of {path.name} holds {cell.value:.15g}, and counts as it is shown: {value}"
                )
                reading.guesses.add("cell_format", f"{text}. For all digits, format such cells as General", path.name)
            elif value is None and cell.data_type == "n":
                formulas = _formulas(path, sheet.title) if formulas is None else formulas
                if cell.coordinate in formulas:
                    text = (
                        f"the formula in cell {cell.coordinate} of {path.name} has no saved value, and counts as empty"
                    )
                    reading.guesses.add("formula", f"{text}. Open the file in a spreadsheet program, and save it")
        cells = {cell.column: value for cell, (value, _) in zip(row, values, strict=True) if value is not None}
        if max(cells, default=0) > MAX_TABLE_COLUMNS:
            raise ConfigError(f"row {number} of {path.name} has a value beyond column {MAX_TABLE_COLUMNS:,}; remove it")
        spanning = {column: span for column, span in spanning.items() if span[0] >= number}
        if cells:
            cells |= {column: value for column, (_, value) in spanning.items() if value is not None}
        spanning |= {column: (last, cells.get(column)) for column, last in merged.get(number, ())}
        yield number, [cells.get(column) for column in range(1, max(cells, default=0) + 1)]


def _merged_down(sheet: Any) -> dict[int, list[tuple[int, int]]]:
    """Return the column and last row of each merged cell, by its first row. A streamed sheet does not tell them."""
    from openpyxl.utils import range_boundaries

    merged: dict[int, list[Any]] = {}
    with sheet._get_source() as source:
        for _, element in iterparse(source):
            if element.tag.endswith("}mergeCell"):
                column, first, _, last = range_boundaries(element.attrib["ref"])
                if first and last:
                    merged.setdefault(first, []).append((column, last))
            element.clear()
    return merged


def _formulas(path: Path, title: str) -> set[str]:
    with _open(path, has_values=False) as book:
        return {cell.coordinate for _, row in _stored_rows(book[title]) for cell in row if cell.data_type == "f"}


def _shown(cell: Any) -> tuple[Any, bool]:
    """Return 50% and not 0.5, a day without midnight, nothing for #N/A; and whether the cell's format hides digits."""
    value = cell.value
    if cell.data_type == "e":
        return None, False
    if isinstance(value, str):
        return structure(value) or value.replace("_x000D_", ""), False  # xlsx's escape for a carriage return
    if isinstance(value, datetime.datetime) and value.time() == datetime.time():
        return value.date().isoformat(), False
    if type(value) not in (int, float) or not abs(value) < 1e15:  # pyright: ignore[reportArgumentType]
        return int(value) if isinstance(value, float) and value.is_integer() else value, False
    try:
        pattern = _DECORATION.sub("", cell.number_format or "").partition(";")[0].strip()
    except IndexError:  # a workbook without styles
        pattern = ""
    return _formatted(Decimal(f"{value:.15g}"), pattern)


def _formatted(exact: Decimal, pattern: str) -> tuple[Any, bool]:
    if fraction := re.search(r"[?#0]/([?#]+|[1-9][0-9]*)", pattern):
        below = fraction[1]
        if below.isdecimal():
            nearest = Fraction(round(exact * int(below)), int(below))
        else:
            nearest = Fraction(exact).limit_denominator(10 ** len(below) - 1)
        return str(nearest), abs(nearest - Fraction(exact)) > 1e-12
    is_percent = "%" in pattern
    exact *= 100 if is_percent else 1
    shown = exact
    if (digits := re.search(r"[0#][0#,]*(?:\.([0#?]{0,10}))?", pattern)) and not re.search(r"[Ee][+-]", pattern):
        shown = exact.quantize(Decimal(10) ** -len(digits[1] or ""), ROUND_HALF_UP)
    number = int(shown) if shown == int(shown) else float(shown)
    if re.fullmatch("00+", pattern):  # such as a postal code
        return str(number).zfill(len(pattern)), shown != exact
    return f"{number}%" if is_percent else number, shown != exact
