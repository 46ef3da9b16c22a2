"""The table in README.md names a test for each attack, and the tests are there."""

import re
from pathlib import Path

HERE = Path(__file__).parent
FIRST = 30  # attacks that were known before there was a defence


def numbers_in(file: Path) -> set[int]:
    """Return the numbers in the names of a file's tests: 1, 3, 4 and 5 in test_1_and_3_to_5_what_they_do."""
    found = set[int]()
    for name in re.findall(r"^(?:async )?def test_(\d+(?:_(?:\d+|and|to))*)_", file.read_text(), re.MULTILINE):
        for first, last in re.findall(r"(\d+)(?:_to_(\d+))?", name):
            found |= set(range(int(first), int(last or first) + 1))
    return found


def test_each_attack_has_a_test_with_its_number() -> None:
    rows = re.findall(r"^\| (\d+) \|.*\| ([^|]+) \|$", (HERE / "README.md").read_text(), re.MULTILINE)
    assert [int(number) for number, _ in rows] == list(range(1, len(rows) + 1)) and len(rows) >= FIRST
    listed = {(file, int(number)) for number, files in rows for file in files.split(", ")}
    files = {file: HERE.parent / f"{file}.py" if "/" in file else HERE / f"{file}.py" for file, _ in listed}
    for path in HERE.glob("test_*.py"):
        files.setdefault(path.stem, path)
    assert listed == {(file, number) for file, path in files.items() for number in numbers_in(path)}
