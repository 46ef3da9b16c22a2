import json
from collections.abc import Callable
from pathlib import Path

import pytest

from p2prl.data.rows import data_hash
from p2prl.environments.protocol import HELD_OUT_FROM, Environment
from p2prl.environments.registry import load_environment
from p2prl.errors import ConfigError

Load = Callable[..., Environment]


@pytest.fixture
def load(tmp_path: Path) -> Load:
    def made(rows: list[dict], **params: object) -> Environment:
        (tmp_path / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
        return load_environment("dataset:rows.jsonl", params, [tmp_path])

    return made


ROWS = [{"question": f"What is {number} + 1?", "answer": number + 1} for number in range(200)]


def test_rows_become_prompts_and_a_tenth_is_held_out(load: Load) -> None:
    environment = load(ROWS, grader="number", template="{question} Answer:")
    count = environment.num_prompts
    assert count is not None and 160 < count < 195
    trained = {environment.prompt(index) for index in range(count)}
    held_out = {environment.prompt(HELD_OUT_FROM + index) for index in range(300)}
    assert len(trained) == count and len(held_out) == 200 - count
    assert not trained & held_out
    prompt = environment.prompt(0)
    right = int(prompt.split()[2]) + 1
    assert prompt == f"What is {right - 1} + 1? Answer:"
    assert environment.reward(0, f"It is {right}")[0] == 1.0
    assert environment.reward(0, f"It is {right + 1}") == (0.0, f"expected {right}")
    assert environment.prompt(count) == prompt


def test_the_bare_file_name_is_enough(load: Load, tmp_path: Path) -> None:
    load(ROWS)
    assert load_environment("rows.jsonl", {}, [tmp_path]).name == "dataset:rows.jsonl"


def test_choices_become_lettered_lines(load: Load) -> None:
    row = {"q": "Which?", "options": ["red", "blue"], "key": 1}
    environment = load([row], grader="choice", template="{q}\n{options}\nLetter:", answer="key")
    assert environment.prompt(0) == "Which?\nA. red\nB. blue\nLetter:"
    assert environment.reward(0, "B")[0] == 1.0


def test_only_the_part_that_counts_is_graded(load: Load) -> None:
    environment = load([{"question": "q", "answer": "5"}], extract="boxed", template="{question} in \\boxed{}")
    assert environment.prompt(0) == "q in \\boxed{}"
    assert environment.reward(0, "6 or \\boxed{5}") == (1.0, "right")
    assert environment.reward(0, "5") == (0.0, "no \\boxed{...} in the answer")


def test_a_single_row_is_on_both_sides(load: Load) -> None:
    environment = load([{"question": "only", "answer": "x"}])
    assert environment.prompt(0) == environment.prompt(HELD_OUT_FROM) == "only"


def test_another_file_than_the_recipes_is_refused(load: Load, tmp_path: Path) -> None:
    rows = [{"_split": "train", "_reference": ["1"], **row} for row in ROWS]
    path = tmp_path / "converted.jsonl"
    path.write_text("".join(json.dumps(row, separators=(",", ":")) + "\n" for row in rows))
    params = {"revision": 2, "hash": data_hash(path)}
    assert load_environment(f"dataset:{path}", params).prompt(0) == "What is 0 + 1?"
    with pytest.raises(ConfigError, match="it is another file or another version"):
        load(ROWS, **params)


@pytest.mark.parametrize("params", [{"revision": 1}, {"hash": "0" * 64}])
def test_the_data_of_an_outdated_recipe_is_refused(load: Load, params: dict) -> None:
    with pytest.raises(ConfigError, match="recipe continue"):
        load(ROWS, **params)


@pytest.mark.parametrize(
    ("rows", "params", "message"),
    [
        ([], {}, "has no rows"),
        ([{"question": "q"}], {}, "none is known as the answer"),
        ([{"question": "q", "answer": None}], {}, "has nothing in column 'answer'"),
        ([{"question": "q", "answer": "a"}], {"template": "{questoin}"}, "no column 'questoin'; it has question"),
        ([{"question": "", "answer": "a"}], {}, "has nothing in column 'question'"),
        ([{"question": "q", "answer": "a"}], {"grader": "numbr"}, "no grader 'numbr'; did you mean 'number'"),
        ([{"question": "q", "answer": "a"}], {"grader": "number"}, "'a', which is not one number"),
        ([{"question": "q", "answer": "a"}], {"tolerance": 0.1}, "no parameter 'tolerance'"),
        ([{"question": "q", "answer": "a"}], {"extract": "tags"}, "extract = 'tags' is unknown"),
        ([{"question": "q", "answer": "a"}], {"template": 3}, "template = 3 is not text"),
    ],
)
def test_errors_are_sentences(load: Load, rows: list[dict], params: dict, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        load(rows, **params)
