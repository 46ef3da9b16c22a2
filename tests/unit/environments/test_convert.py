"""Users' data files, in any layout and however they were saved, become the same canonical file or a clear error."""

import csv
import gzip
import io
import json
import tracemalloc

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from p2prl.data.convert import ConvertOptions, convert
from p2prl.data.files import find_files
from p2prl.environments.protocol import HELD_OUT_FROM
from p2prl.environments.registry import load_environment
from p2prl.errors import ConfigError

ROWS = [{"question": f'Which city, "number" {n}; é?\nOne word.', "answer": f"Bogotá {n}"} for n in range(12)]


def jsonl(rows):
    return "".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)


def table(delimiter=",", header=("question", "answer"), above=(), below=()):
    text = io.StringIO()
    csv.writer(text, delimiter=delimiter).writerows([*above, header, *(row.values() for row in ROWS), *below])
    return text.getvalue()


def converted(path, **wishes):
    target = path.parent / "canonical.out"
    return convert(find_files(str(path)), target, ConvertOptions(**wishes)), target.read_bytes()


def load(tmp_path, rows, **params):
    path = tmp_path / "rows.jsonl"
    path.write_text(rows if isinstance(rows, str) else jsonl(rows))
    return load_environment(f"dataset:{path}", {"revision": 2, **params})


SAVED = {
    "bom.jsonl": jsonl(ROWS).encode("utf-8-sig"),
    "windows.JSONL": jsonl(ROWS).replace("\n", "\r\n\r\n").encode(),
    "lines.json": jsonl(ROWS).encode(),
    "array.json": json.dumps(ROWS, indent=1).encode(),
    "wrapped.json": json.dumps({"data": ROWS}).encode(),
    "pandas.json": json.dumps({key: {str(n): row[key] for n, row in enumerate(ROWS)} for key in ROWS[0]}).encode(),
    "packed.jsonl.gz": gzip.compress(jsonl(ROWS).encode()),
    "plain.csv": table().encode(),
    "semicolons.csv": table(";").encode(),
    "tabs.tsv": table("\t").encode(),
    "titled.csv": table(header=(" Question", "ANSWER"), above=[["My quiz, 1"], []], below=[["", ""], []]).encode(),
}


@pytest.fixture
def clean(tmp_path):
    (tmp_path / "clean.jsonl").write_text(jsonl(ROWS))
    return converted(tmp_path / "clean.jsonl")[1]


@pytest.mark.parametrize("name", SAVED)
def test_a_file_gives_the_same_bytes_however_it_was_saved(tmp_path, clean, name):
    (tmp_path / name).write_bytes(SAVED[name])
    assert converted(tmp_path / name)[1] == clean


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-32-be"])
@pytest.mark.parametrize(("name", "text"), [("rows.jsonl", jsonl(ROWS)), ("rows.csv", table(";"))])
def test_another_encoding_than_utf_8_must_be_named(tmp_path, clean, name, text, encoding):
    (tmp_path / name).write_bytes(text.encode(encoding))
    with pytest.raises(ConfigError, match=f"{name} is not text in UTF-8.*--param encoding="):
        converted(tmp_path / name)
    assert converted(tmp_path / name, encoding=encoding)[1] == clean


def test_an_unknown_encoding_is_refused(tmp_path):
    (tmp_path / "rows.csv").write_text(table())
    with pytest.raises(ConfigError, match="'ansi-9' is unknown"):
        converted(tmp_path / "rows.csv", encoding="ansi-9")


def test_xlsx_and_parquet_give_the_same_bytes(tmp_path, clean):
    book = openpyxl.Workbook()
    for cells in (["A title"], [], ["Question", "Answer"], *(list(row.values()) for row in ROWS)):
        book.active.append(cells)
    book.save(tmp_path / "book.xlsx")
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(ROWS), tmp_path / "rows.parquet")
    assert converted(tmp_path / "book.xlsx")[1] == converted(tmp_path / "rows.parquet")[1] == clean


CHAT = [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "6*7?"}]
CHOICES = "Q\nA. Stone\nB. Apple"


@pytest.mark.parametrize(
    ("row", "prompt", "right", "wrong"),
    [
        ({"question": "Q", "answer": "48/2 = <<48/2=24>>24.\n#### 72"}, "Q", "It is 72.", "24"),
        ({"problem": "Q", "solution": r"So $\boxed{3\sqrt{2}}$. Check: 2."}, "Q", r"3\sqrt{2}", "3"),
        ({"question": "Q", "choices": ["Stone", "Apple"], "answer": 1}, CHOICES, "**B**", "A"),
        ({"question": "Q", "choices": {"text": ["Stone", "Apple"], "label": ["1", "2"]}, "answerKey": "2"},
         CHOICES, "B", "A"),
        ({"prompt": CHAT, "answer": "42"}, "system: Be brief.\nuser: 6*7?", "42", "6"),
        ({"prompt": CHAT[1:], "reward_model": {"style": "MATH_v2", "ground_truth": "42"}}, "6*7?", "42", "2"),
        ({"messages": [CHAT[1], {"role": "assistant", "content": "42"}]}, "6*7?", "42", "7"),
        ({"question": "Q", "answer": ["New York", "NYC"]}, "Q", "NYC", "York"),
        ({"question": "Q", "answer": [2, 3]}, "Q", "2", "4"),
        ({"question": "Q", "answer": 42.0}, "Q", "42", "420"),
        ({"question": "Q", "answer": True}, "Q", "true", "false"),
        ({"Question": "Q", "Answer": "Bogota\u0301"}, "Q", "Bogotá", "Bogota"),
    ],
)  # fmt: skip
def test_common_layouts_are_recognised(tmp_path, row, prompt, right, wrong):
    environment = load(tmp_path, [row])
    assert environment.prompt(0) == prompt
    assert [environment.reward(0, text)[0] for text in (right, wrong, environment.answer(0))] == [1.0, 0.0, 1.0]


@pytest.mark.parametrize(
    ("text", "params", "message"),
    [
        (jsonl([ROWS[0], {"question": "Q", "answer": ""}]), {}, "line 2 of rows.jsonl has nothing in column 'answer'"),
        ('{"question": "Q", "answer": NaN}', {}, "nothing in column 'answer'"),
        ('{"question": "", "answer": "A"}', {"template": "{question} Think."}, "nothing in column 'question'"),
        ('{"title": "Q", "answer": "A"}', {}, "template={title}"),
        ('{"question": "Q", "result": "A"}', {}, "--param answer=COLUMN"),
        ('{"question": "Q", "answer": "3 or 4"}', {"grader": "number"}, "not one number"),
        ('{"question": "Q", "choices": ["x", "y"], "answer": 2}', {}, "counted from 0"),
        (r'{"question": "\sqrt 4", "answer": "2"}', {}, "each backslash twice"),
        ("[" * 100_000, {}, "not valid JSON"),
        ("", {}, "no rows"),
    ],
    ids=lambda value: value[:40] if isinstance(value, str) else "",
)
def test_what_is_ambiguous_is_refused_with_its_place_and_remedy(tmp_path, text, params, message):
    with pytest.raises(ConfigError) as raised:
        load(tmp_path, text, **params)
    assert message in str(raised.value)


def test_a_lost_backslash_is_reported(tmp_path):
    assert any(
        "double each backslash" in note for note in load(tmp_path, r'{"question": "2 \times 2", "answer": 4}').notes
    )


def test_test_rows_are_never_trained_on(tmp_path):
    folder = tmp_path / "splits"
    folder.mkdir()
    (folder / "train.jsonl").write_text(jsonl(ROWS[:9]))
    (folder / "test-00000-of-00001.jsonl").write_text(jsonl(ROWS[8:]))
    environment = load_environment(f"dataset:{folder}", {"revision": 2})
    assert (environment.num_prompts, environment.num_held_out) == (8, 4)
    assert {environment.prompt(index) for index in range(20)} == {row["question"] for row in ROWS[:8]}
    assert {environment.prompt(HELD_OUT_FROM + index) for index in range(4)} == {row["question"] for row in ROWS[8:]}


@pytest.mark.slow
def test_memory_does_not_grow_with_the_rows(tmp_path):
    peaks = []
    for count in (2_000, 8_000):
        path = tmp_path / f"{count}.jsonl"
        path.write_text(jsonl({"question": f"{n} " * 120, "answer": n} for n in range(count)))
        tracemalloc.start()
        convert(find_files(str(path)), tmp_path / "out", ConvertOptions())
        peaks.append(tracemalloc.get_traced_memory()[1])
        tracemalloc.stop()
    assert peaks[1] - peaks[0] < path.stat().st_size / 2
