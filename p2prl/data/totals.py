"""Tell a table's rows of totals from its tasks. Pure."""

import itertools
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

_OPERATIONS = "sum|summe|suma|somme|average|mean"  # which a task may ask for, too
_LABEL = re.compile(
    rf"(grand |sub-?)?(totals?|gesamt(summe)?|totaal|totale|итого|合计|合計|{_OPERATIONS})( ?\(.*\))?:?", re.I
)
_EXPRESSION = re.compile(r"[0-9)] *[-+*\u00d7\u00f7^=] *[0-9(]|[0-9][,;] +[0-9]|[\[{]")  # or a list


def mark_totals(rows: Iterable[tuple[int, Sequence[Any]]], width: int) -> Iterator[tuple[int, Sequence[Any], bool]]:
    """Yield each row's number and cells, and whether its first `width` cells are totals.

    A row like `sum, 1, 2, 3` may be a task. It counts as totals only at the table's end, and if no row before has its label.
    """
    seen = set[str]()
    closing: list[tuple[int, Sequence[Any]]] = []  # totals, unless a task follows
    above: Sequence[Any] = ()
    for number, cells in rows:
        label, num_numbers = _label(cells[:width], above)
        above = cells
        may_be_task = num_numbers > 1 and bool(re.fullmatch(_OPERATIONS, label))
        if may_be_task and label not in seen:
            seen.add(label)
            closing.append((number, cells))
        elif label and not may_be_task:
            yield number, cells, True
        else:
            yield from ((*row, False) for row in (*closing, (number, cells)))
            closing.clear()
    yield from ((*row, True) for row in closing)


def _label(cells: Sequence[Any], above: Sequence[Any]) -> tuple[str, int]:
    """Return a label like "total" and the count of numbers beside it, if the row has nothing else.

    A subtotal may also repeat the name of its section from the row above, as a merged cell does.
    """
    if not any(_LABEL.fullmatch(str(cell).lower()) for cell in cells):  # Most rows end here.
        return "", 0
    texts = [(str(cell), cell == upper) for cell, upper in itertools.zip_longest(cells, above) if cell is not None]
    words = [(text, is_same) for text, is_same in texts if any(map(str.isalpha, text)) or _EXPRESSION.search(text)]
    labels = [text.lower() for text, is_same in words if not is_same or _LABEL.fullmatch(text)]
    if len(labels) != 1 or len(words) == len(texts) or not _LABEL.fullmatch(labels[0]):
        return "", 0
    if len(words) > 1 and re.fullmatch(_OPERATIONS, labels[0]):
        return "", 0
    return labels[0], len(texts) - len(words)
