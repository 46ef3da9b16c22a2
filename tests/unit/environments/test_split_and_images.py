"""The test set of few rows, and images in data."""

import json

import pyarrow
import pyarrow.parquet
import pytest
from PIL import Image

from p2prl.api.recipes import make_recipe
from p2prl.data.convert import ConvertOptions, convert
from p2prl.data.files import DataFile
from p2prl.data.split import held_out
from p2prl.errors import ConfigError

ROW = {"question": "How many?", "answer": "3"}


def converted(path, rows, **options):
    """Write the canonical file `path`, and return its rows and the notes."""
    source = path.with_suffix(".parquet")
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), source)
    notes = convert([DataFile(source, "")], path, ConvertOptions(**options)).notes
    return list(map(json.loads, path.read_text().splitlines())), " ".join(notes)


def questions(count):
    return [f"{number}+10=" for number in range(10, 10 + count)]


def held(path, texts, **options):
    rows, _ = converted(path, [ROW | {"question": text} for text in texts], **options)
    return {row["question"] for row in rows if row["_split"] == "test"}


@pytest.mark.parametrize(("count", "least"), [(5, 1), (60, 12), (100, 16), (400, 16)])
def test_a_small_test_set_is_filled_up(tmp_path, count, least):
    texts = questions(count)
    by_hash = set(filter(held_out, texts))
    now = held(tmp_path / "new", texts)
    assert now >= by_hash and len(now) == max(least, len(by_hash))
    assert held(tmp_path / "shuffled", texts[::-1] * 2) == now


@pytest.mark.parametrize("options", [{}, {"template": "Solve {question}"}, {"has_reset": True}])
def test_a_continued_run_keeps_every_row_on_its_side(tmp_path, options):
    before = held(tmp_path / "first", questions(60))
    after = held(tmp_path / "second", questions(300), earlier=tmp_path / "first", **options)
    assert after & set(questions(60)) == before < after


def test_a_continued_run_is_told_of_a_tiny_test_set(tmp_path):
    rows = [ROW | {"question": text} for text in questions(60)]
    assert "too few" in converted(tmp_path / "first", rows, earlier=tmp_path / "lost")[1]


NAMED_IMAGES = [
    {"file_name": "scans/cat.PNG"},
    {"images": ["my cat.jpg"]},
    {"image_url": "https://example.org/cat"},
    {"info": {"id": 1, "scan": "data:image/png;base64,cat"}},
]


@pytest.mark.parametrize(
    "columns",
    [
        *NAMED_IMAGES,
        {"image": {"bytes": b"cat", "path": "cat.png"}},
        {"prompt": [{"role": "user", "content": "How many?", "images": ["cat.png"]}]},
        {
            "prompt": [
                {"role": "user", "content": [{"type": "image", "url": "cat"}, {"type": "text", "text": "How many?"}]}
            ]
        },
    ],
)
def test_images_are_refused_with_a_way_to_leave_them_out(tmp_path, columns):
    with pytest.raises(ConfigError, match=r"row 1.*image.*--param images=drop"):
        converted(tmp_path / "rows", [ROW | columns], images="refuse" if columns in NAMED_IMAGES else "")
    (row,), _ = converted(tmp_path / "rows", [ROW | columns], images="drop")
    assert "cat" not in json.dumps(row) and row["_reference"] == ["3"]


@pytest.mark.parametrize("columns", NAMED_IMAGES)
def test_a_column_that_names_an_image_is_kept_with_a_notice(tmp_path, columns):
    (row,), notices = converted(tmp_path / "rows", [ROW | columns])
    assert row.items() >= columns.items() and repr(*columns) in notices and "images=drop" in notices


@pytest.mark.parametrize(
    ("columns", "options"),
    [
        ({"answer": "cat.png", "hint": "It ends in .png", "image": "python:3.11"}, {}),
        ({"configured_url": "https://example.org", "docker_image": "https://example.org/a"}, {}),
        ({"file": "cat.png"}, {"template": "Rename {file}"}),
        ({"image": "cat.png"}, {"images": "text"}),
    ],
)
def test_a_files_name_can_be_text(tmp_path, columns, options):
    (row,), _ = converted(tmp_path / "rows", [ROW | columns], **options)
    assert row.items() >= columns.items()


def test_make_recipe_refuses_images_in_memory(tmp_path):
    picture = Image.new("RGB", (4, 4))
    with pytest.raises(ConfigError, match=r"reads only text.*images=drop"):
        make_recipe("mine", model="builtin:addition", train=[ROW | {"image": picture}], folder=tmp_path, home=tmp_path)


@pytest.mark.parametrize("spelling", ["Cafe\u0301\n{}", " Café\n{}\n"])
def test_the_split_does_not_depend_on_how_a_prompt_was_saved(tmp_path, spelling):
    def sides(form):
        rows = [ROW | {"question": form.format(number)} for number in range(60)]
        return [row["_split"] for row in converted(tmp_path / "data", rows)[0]]

    assert sides(spelling) == sides("Café\n{}")


def test_reward_functions_get_none_for_a_column_that_a_row_lacks(tmp_path):
    source = tmp_path / "tasks.jsonl"
    source.write_text('{"prompt": "a", "answer": "1"}\n{"prompt": "b", "words": 2}\n{"prompt": "c", "Words": 3}\n')
    options = ConvertOptions(has_reward=True)
    result = convert([DataFile(source, "")], tmp_path / "data", options)
    rows = list(map(json.loads, (tmp_path / "data").read_text().splitlines()))
    assert [row.get("answer", "absent") for row in rows] == ["1", None, None]
    assert [row.get("words", "absent") for row in rows] == [None, 2, 3]
    assert "words" in result.columns
