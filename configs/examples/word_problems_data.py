"""Prepare the data of word_problems.py: `python word_problems_data.py train.csv [SVAMP.json]`.

Both files are from Patel, Bhattamishra and Goyal (2021), "Are NLP Models really able to Solve Simple Math Word Problems?".
The first joins the problems of MAWPS (Koncel-Kedziorski et al. 2016) and ASDiv-A (Miao et al. 2020).
"""

import ast
import csv
import json
import random
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path

from word_problems import _value

NUM_TEST = 400
NUM_VALIDATION = 200
NUM_DEMONSTRATIONS = 32


def _as_text(number: str | float) -> str:
    return f"{float(number):.10g}"


def _infix(prefix: list[str], numbers: list[str], outer_rank: int = 0, is_right: bool = False) -> str:
    """Consume an equation like `- number0 number1`. Raises ValueError for a constant that the question does not have."""
    head = prefix.pop(0)
    if head not in ("+", "-", "*", "/"):
        return numbers[int(head.partition("number")[2])]
    rank = 1 if head in "+-" else 2
    text = _infix(prefix, numbers, rank) + head + _infix(prefix, numbers, rank, True)
    return f"({text})" if rank < outer_rank or (is_right and rank == outer_rank) else text


def _read_problems(path: Path) -> Iterator[dict[str, str]]:
    """Yield each distinct problem whose equation gives its answer."""
    seen = set()
    with path.open(encoding="utf-8", newline="") as file:
        for row in csv.DictReader(file):
            numbers = [_as_text(each) for each in row["Numbers"].split()]
            try:
                expression = _infix(row["Equation"].split(), numbers)
            except ValueError:
                continue
            if not re.search(r"\d[-+*/(]|\)", expression):
                continue
            value = _value(ast.parse(expression, mode="eval").body)
            wording = re.sub(r"\W+", "", row["Question"].lower())
            if wording in seen or abs(value - float(row["Answer"])) > 1e-3:
                continue
            seen.add(wording)
            text = re.sub(r"number(\d+)", lambda found, numbers=numbers: numbers[int(found[1])], row["Question"])
            question = re.sub(r" ([.,?!]|'s|n't)", r"\1", text)
            yield {"question": question, "answer": _as_text(value), "completion": f"calc({expression})"}


def _write(path: Path, rows: Iterable[dict[str, str]], *columns: str) -> None:
    path.write_text("".join(json.dumps({name: row[name] for name in columns}) + "\n" for row in rows), "utf-8")


def _prepare(folder: Path, problems: Path, svamp: Path | None = None) -> None:
    rows = list(_read_problems(problems))
    random.Random(0).shuffle(rows)
    training = rows[NUM_TEST + NUM_VALIDATION :]
    _write(folder / "test.jsonl", rows[:NUM_TEST], "question", "answer")
    _write(folder / "val.jsonl", rows[NUM_TEST : NUM_TEST + NUM_VALIDATION], "question", "answer")
    _write(folder / "train.jsonl", training, "question", "answer")
    _write(folder / "demonstrations.jsonl", training[:NUM_DEMONSTRATIONS], "question", "completion")
    _write(folder / "all-equations.jsonl", training, "question", "completion")
    if svamp is not None:
        listed = json.loads(svamp.read_text("utf-8"))
        harder = (
            {"question": f"{each['Body']} {each['Question']}", "answer": _as_text(each["Answer"])} for each in listed
        )
        _write(folder / "svamp.jsonl", harder, "question", "answer")


if __name__ == "__main__":
    _prepare(Path(), *map(Path, sys.argv[1:]))
