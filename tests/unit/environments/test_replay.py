"""A data file is read once, however often its conversion looks ahead."""

from contextlib import closing

import pytest

from p2prl.data import convert
from p2prl.data.readers import Row, read_rows
from p2prl.data.replay import Replay
from p2prl.errors import ConfigError
from tests.unit.environments.test_convert import converted

ROWS = [Row(f"row {number}", {"question": ["é", number, None]}, "train") for number in range(4)]


def test_nested_passes_get_all_rows(tmp_path):
    with closing(Replay((row for row in ROWS), tmp_path)) as rows:
        assert [(row, list(rows)) for row in rows] == [(row, ROWS) for row in ROWS]


def test_every_pass_meets_the_error_of_the_source(tmp_path):
    def broken():
        yield from ROWS
        raise ConfigError("row 4 is not valid")

    with closing(Replay(broken(), tmp_path)) as rows:
        for _ in range(2):
            with pytest.raises(ConfigError, match="row 4"):
                list(rows)


def test_rows_that_expand_past_the_limit_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("p2prl.data.replay.MAX_BYTES", 100)
    with closing(Replay((row for row in ROWS), tmp_path)) as rows, pytest.raises(ConfigError, match="fewer rows"):
        list(rows)


def test_a_table_with_splits_and_decimal_commas_is_read_once(tmp_path, monkeypatch):
    read = []
    monkeypatch.setattr(convert, "read_rows", lambda path, reading: read.append(path) or read_rows(path, reading))
    path = tmp_path / "rows.csv"
    path.write_text("question;answer;split\nhalf of 3;1,5;train\nhalf of 5;2,5;test\nhalf of 7;3,5;train\n")
    result, lines = converted(path)
    assert read == [path] and result.counts == {"train": 2, "test": 1} and b'["2.5"]' in lines
    assert {each.name for each in tmp_path.iterdir()} == {"rows.csv", "canonical.out"}
