"""Prepare the short commands of SCAN (Lake and Baroni 2018): `python scan_data.py TRAINING_FILE TEST_FILE`."""

import json
import random
import sys
from pathlib import Path

MAX_ACTIONS = 8
NUM_VALIDATION = 200
NUM_TEST = 400
NUMS_OF_DEMONSTRATIONS = (16, 64, 256)


def _read_commands(path: Path) -> list[tuple[str, str]]:
    """Return the short commands in a fixed random order, each with one word for each of its actions."""
    rows = []
    for line in path.read_text("utf-8").splitlines():
        command, actions = line.removeprefix("IN: ").split(" OUT: ")
        words = [action.rpartition("_")[2].lower() for action in actions.split()]
        if len(words) <= MAX_ACTIONS:
            rows.append((command, " ".join(words)))
    random.Random(0).shuffle(rows)
    return rows


def _write(name: str, rows: list[tuple[str, str]], column: str = "answer") -> None:
    lines = (json.dumps({"prompt": command, column: actions}) + "\n" for command, actions in rows)
    Path(name).write_text("".join(lines), "utf-8")


def _prepare(training_file: Path, test_file: Path) -> None:
    rows = _read_commands(training_file)
    training = rows[NUM_VALIDATION:]
    _write("val.jsonl", rows[:NUM_VALIDATION])
    _write("train.jsonl", training)
    _write("test.jsonl", _read_commands(test_file)[:NUM_TEST])
    for number in NUMS_OF_DEMONSTRATIONS:
        _write(f"demonstrations-{number}.jsonl", training[:number], "completion")


if __name__ == "__main__":
    _prepare(*map(Path, sys.argv[1:]))
