"""The pytest plugin that records how long each test took: `python -m tests.durations` lists the slowest.

Each run of bin/test updates build/test-durations.json, in which tests that did not run keep their earlier time. A test's time
includes its fixtures.

`--store` copies the times above QUICK_S to tests/durations.json, which is committed. The tests in it count as `slow`.
"""

import json
import sys
from collections import Counter
from pathlib import Path

import pytest

FILE = Path("build") / "test-durations.json"  # below the root of the tests
STORED = Path("tests") / "durations.json"
QUICK_S = 0.4
NUM_SHOWN = 25


class Recorder:
    def __init__(self, root: Path) -> None:
        self._root = root
        self._seconds = Counter[str]()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._seconds[report.nodeid] += report.duration

    def pytest_sessionfinish(self) -> None:
        earlier = {test: seconds for test, seconds in read(self._root).items() if (self._root / file_of(test)).exists()}
        measured = {test: round(seconds, 2) for test, seconds in self._seconds.items()}
        (self._root / FILE).parent.mkdir(exist_ok=True)
        (self._root / FILE).write_text(json.dumps(earlier | measured, indent=0, sort_keys=True) + "\n")


def pytest_configure(config: pytest.Config) -> None:
    if not hasattr(config, "workerinput"):  # xdist's workers report to the main process
        config.pluginmanager.register(Recorder(config.rootpath))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Mark the tests that were measured to be slow, unless their file was asked for by name."""
    stored = read(config.rootpath, STORED)
    named = {Path(file_of(argument)).absolute() for argument in config.args}
    for item in items:
        if item.nodeid in stored and item.path not in named:
            item.add_marker(pytest.mark.slow)


def store(root: Path) -> None:
    known = read(root, STORED) | read(root)
    slow = {test: took_s for test, took_s in known.items() if took_s > QUICK_S and (root / file_of(test)).exists()}
    (root / STORED).write_text(json.dumps(slow, indent=0, sort_keys=True) + "\n")


def read(root: Path, file: Path = FILE) -> dict[str, float]:
    try:
        return json.loads((root / file).read_text())
    except OSError, ValueError:
        return {}


def summary(seconds: dict[str, float]) -> str:
    by_file = Counter[str]()
    for test, took_s in seconds.items():
        by_file[file_of(test)] += took_s
    lines = [f"{len(seconds)} tests took {by_file.total() / 60:.1f} minutes together."]
    for title, counts in (("files", by_file), ("tests", Counter(seconds))):
        lines += ["", f"The slowest {title}:"]
        lines += [f"{took_s:7.1f} s  {name}" for name, took_s in counts.most_common(NUM_SHOWN)]
    return "\n".join(lines)


def file_of(test: str) -> str:
    return test.partition("::")[0]


if __name__ == "__main__":
    checkout = Path(__file__).parents[1]
    if sys.argv[1:] == ["--store"]:
        store(checkout)
    print(summary(read(checkout, STORED) | read(checkout)))
