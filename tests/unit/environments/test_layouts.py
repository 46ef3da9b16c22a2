"""Layouts of public data sets, in made-up rows: what the model sees, what is paid, and what the founder is told."""

import gzip
import json
import shlex
import zipfile

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from p2prl.cli.recipe.env import parse_params
from p2prl.data import encoding
from p2prl.environments.registry import load_environment
from p2prl.errors import ConfigError

CALL = {"name": "weather", "arguments": {"city": "Lima", "days": 1}}
OTHER_CALL = {"name": "time", "arguments": {}}
TOOL = {"name": "weather", "description": "Forecast", "parameters": {}}
ASKS = {"role": "user", "content": "Q"}
ALPACA = [{"instruction": "Q", "input": "", "output": "Lima"}]
SPAN = {"question": "Q", "answers": [{"text": "the city of Lima", "answer_start": 0}]}
SQUAD = {
    "version": "2",
    "data": [{"title": "T", "paragraphs": [{"context": "C", "qas": [SPAN, SPAN | {"answers": []}]}]}],
}


@pytest.fixture
def load(tmp_path):
    def load(content, name="rows.json", **params):
        if isinstance(content, openpyxl.Workbook):
            content.save(tmp_path / (name := "book.xlsx"))
        elif content is not None:
            (tmp_path / name).write_bytes(content if isinstance(content, bytes) else json.dumps(content).encode())
        return load_environment(f"dataset:{tmp_path / name}", {"revision": 2, **params})

    return load


def answers(*values, **columns):
    """Equal prompts stay in one split, and so in their order."""
    return [{"question": "Q", "answer": value, **columns} for value in values]


def rewards(environment, *completions):
    return [environment.reward(0, completion)[0] for completion in completions]


def guessed(environment):
    assert all(guess.text in environment.notes for guess in environment.guesses)
    return {guess.kind: guess.text for guess in environment.guesses}


@pytest.mark.parametrize(
    ("content", "params", "prompt", "reference"),
    [
        ({"data": ALPACA}, {}, "Q", "Lima"),
        ({"result": {"items": ALPACA}, "authors": [{"name": "N"}]}, {}, "Q", "Lima"),
        ({"rows": [{"row_idx": 0, "row": ALPACA[0]}]}, {}, "Q", "Lima"),
        ({"columns": ["question", "answer"], "index": [0], "data": [["Q", "Lima"]]}, {}, "Q", "Lima"),
        ({"question": "Q", "answer": "Lima", "sources": [{"input": "x", "output": "y"}]}, {}, "Q", "Lima"),
        ([{"instruction": "Q", "context": "C", "response": "Lima"}], {}, "Q\n\nC", "Lima"),
        ([{"instruction": "Q", "context": "", "response": "Lima"}], {}, "Q", "Lima"),
        ([{"prompt": [ASKS], "reward_model": {"ground_truth": '["625"]'}}], {}, "Q", "625"),
        ([{"nums": [4, 5], "target": 1}], {"template": "Use {nums}."}, "Use [4, 5].", "1"),
        ([{"ends": ["a b", "c d"], "label": "1"}], {"template": "{ends}"}, "A. a b\nB. c d", "B"),
        ([{"question": "Q", "options": ["A)21", "B)50"], "correct": "B"}], {}, "Q\nA. 21\nB. 50", "B"),
        (b"Question,Correct Answer,Incorrect Answer 1\nQ,Lima,Rome", {"name": "a.csv"}, "Q", "Lima"),
        (b'question\tanswer\n"Emma" is by?\tAusten', {"name": "a.tsv"}, '"Emma" is by?', "Austen"),
    ],
)
def test_these_layouts_need_no_new_revision(load, content, params, prompt, reference):
    environment = load(content, **params)
    assert (environment.prompt(0), environment.answer(0), environment.params_in_force["revision"]) == (
        prompt,
        reference,
        2,
    )
    assert rewards(environment, reference) == [1.0]


def test_unused_columns_of_any_row_are_named_with_a_template_that_works(load):
    rows = answers(5, 6, ID="x", Body="Ann has 7 pens.")
    rows[1]["hint"] = "late"
    environment = load(rows)
    assert environment.unused_columns == ("id", "body", "hint")
    advised = parse_params(shlex.split(environment.notes[0].partition("--param")[2]))
    assert load(rows, **advised).prompt(0) == "Ann has 7 pens.\n\nQ"
    nested = [{"info": {"ask": "Q", "passage": "P"}, "answer": 1}]
    assert load(nested, template="{info.ask}").unused_columns == ("info.passage",)


def test_no_advised_template_has_the_answer(load):
    rows = answers(5, 6, body="Ann has 7 pens.", sql="select count(*) from pens where owner = 'Ann'")
    rows = [row | {"remark": f"If you count them all, you get {row['answer']}."} for row in rows]
    assert "{body}" in load(rows).notes[0]
    with pytest.raises(ConfigError, match="template={nl}"):
        load([{"nl": "Pens?", "sql": rows[0]["sql"]}])
    with pytest.raises(ConfigError, match="template={COLUMN}"):
        load([{"english": "Pens?", "french": "Des stylos ?"}])


def test_a_column_whose_text_is_in_the_prompt_is_not_proposed_for_it(load):
    environment = load([{"question": "Ann has 7 pens. How many?", "answer": "7", "body": "Ann has 7 pens."}])
    assert "body" in environment.notes[0] and "template" not in environment.notes[0]


@pytest.mark.parametrize(
    ("options", "values", "letter", "said"),
    [
        ([1, 2, 3, 4], (2, 3), "B", "numbering=from_0"),
        ([1, 2, 3, 4], ("2", "0"), "C", "from 0"),
        (["x", "y", "z"], (1, 3), "A", "from 1"),
        (["x", "y", "z"], (1, 2), "B", "no row has 0"),
    ],
)
def test_the_whole_column_decides_how_options_are_counted(load, options, values, letter, said):
    environment = load(answers(*values, options=options))
    assert environment.answer(0) == letter and said in guessed(environment)["numbering"]


def test_the_founder_can_say_how_options_are_counted(load):
    assert load(answers(1, 2, options=["x", "y", "z"]), numbering="from_1").answer(0) == "A"


@pytest.mark.parametrize(
    ("values", "right", "wrong"),
    [
        (("1,125", "2,5", "1/2"), ("1.125", "1,125"), "1125"),
        (("1.500 €", "2,5 €"), ("1500", "1.500", "1.500,00"), "1,5"),
        (("1,125", "7"), ("1125", "1,125"), "1.125"),
    ],
)
def test_the_whole_column_decides_the_style_of_numbers(load, values, right, wrong):
    environment = load(answers(*values))
    assert rewards(environment, wrong, *right) == [0.0] + [1.0] * len(right) and "number_style" in guessed(environment)


@pytest.mark.parametrize(
    ("value", "said"),
    [([1, 3], "any one"), (r"\boxed{2} or \boxed{-2}", "only the last"), ("So we go on. " * 5, "no completion")],
)
def test_a_reference_that_may_pay_the_wrong_answer_is_pointed_out(load, value, said):
    assert any(said in note for note in load(answers(value)).notes)


def workbook(value, number_format="General"):
    book = openpyxl.Workbook()
    book.active.append(["question", "answer"])
    book.active.append(["Q", value])
    book.active["B2"].number_format = number_format
    about = book.create_sheet("About")
    about.append(["question", "what is asked"])
    about.append(["answer", "what is right"])
    return book


@pytest.mark.parametrize(
    ("value", "number_format", "shown", "is_rounded"),
    [
        (10 / 3, '#,##0.00 "m"', "3.33", True),
        (2 / 3, "0%", "67%", True),
        (1 / 3, "# ?/?", "1/3", False),
        (123, "00000", "00123", False),
        (0.1 + 0.2, "General", "0.3", False),
    ],
)
def test_a_cell_counts_as_it_is_shown_and_explanations_are_no_data(load, value, number_format, shown, is_rounded):
    environment = load(workbook(value, number_format))
    assert (environment.answer(0), environment.num_prompts) == (shown, 1)
    assert ("cell_format" in guessed(environment)) == is_rounded and "About" in guessed(environment)["sheets"]


@pytest.mark.parametrize(
    ("content", "params", "message"),
    [
        (workbook("=2+3"), {}, "B2.*no saved value"),
        (workbook(1), {"sheet": "Data"}, "no sheet 'Data'.*About"),
        (answers("1,125", "2,5", "2.5"), {}, "'answer'.*row 1.*decimal_comma"),
        (answers(0, 2, options=["x", "y"]), {}, "'answer' of row 2.*numbering"),
        ([{"text": "Q", "test_list": ["assert f(1)"]}], {}, "--param sandbox=bubblewrap"),
        (answers(["f(1) is 2"]), {"sandbox": "bubblewrap"}, "row 1.*like assert"),
        (answers("def check(f):\n assert f(1)"), {"sandbox": "bubblewrap"}, "nothing calls check"),
        ([{"prompt": [ASKS | {"content": [{"type": "image"}]}], "answer": 1}], {}, "rows.json holds an image"),
    ],
)
def test_a_refusal_names_the_place_and_the_remedy(load, content, params, message):
    with pytest.raises(ConfigError, match=message):
        load(content, **params)


@pytest.mark.parametrize("name", ["a.json.gz", "a.xlsx", "a.parquet"])
def test_a_small_file_that_expands_past_the_limit_is_refused(load, tmp_path, monkeypatch, name):
    monkeypatch.setattr(encoding, "FREE_EXPANSION_BYTES", 1000)
    text = "x" * 2**20
    (tmp_path / "a.json.gz").write_bytes(gzip.compress(text.encode()))
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("xl/sharedStrings.xml", text)
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(answers(text)), tmp_path / "a.parquet", compression="zstd")
    with pytest.raises(ConfigError, match="expands to more than"):
        load(None, name)


def test_squads_questions_are_paid_by_their_overlap_of_words(load):
    environment = load(SQUAD)
    assert (environment.prompt(0), environment.num_prompts) == ("C\n\nQ", 1)
    assert rewards(environment, "City of **Lima**.", "Lima", "Lima Lima Lima", "") == [1.0, 0.5, 1 / 3, 0.0]
    assert any("1 questions have no answer" in note for note in environment.notes)


def test_json_is_compared_by_value(load):
    right = ['Here:\n```json\n{"tags":[1.0,2],"ok":true}\n``` [1]']
    wrong = ['{"ok": 1, "tags": [1, 2]}', '{"ok": true, "tags": [2, 1]}', right[0] + " or {}", "[" * 10**5, ""]
    assert rewards(load(answers({"ok": True, "tags": [1, 2]})), *right, *wrong) == [1.0] + [0.0] * len(wrong)
    assert rewards(load(answers([1, 3]), grader="json", revision=3), "[1,3]", "1") == [1.0, 0.0]


def test_tool_calls_are_compared_in_any_order_and_the_tools_reach_the_prompt(load):
    environment = load([{"query": "Q", "answers": json.dumps([CALL, OTHER_CALL]), "tools": json.dumps([TOOL])}])
    (tool,) = environment.messages(0)[-1]["tools"]
    assert list(tool["function"].items()) == list(TOOL.items()) and "Forecast" in environment.prompt(0)
    tagged = [f"<tool_call>{json.dumps(call, separators=',:')}</tool_call>" for call in (OTHER_CALL, CALL)]
    assert rewards(environment, "".join(tagged), tagged[0], "".join(tagged * 2)) == [1.0, 0.0, 0.0]


def test_a_chat_keeps_its_tool_turns_and_a_last_call_is_the_reference(load):
    turns = [("human", "Q"), ("function_call", json.dumps(CALL)), ("observation", "sun"), ("function_call", OTHER_CALL)]
    environment = load([{"conversations": [{"from": role, "value": value} for role, value in turns]}])
    calls = {"role": "assistant", "content": "", "tool_calls": [{"type": "function", "function": CALL}]}
    assert environment.messages(0) == [ASKS, calls, {"role": "tool", "content": "sun"}]
    assert rewards(environment, json.dumps(OTHER_CALL), json.dumps(CALL)) == [1.0, 0.0]


def test_only_a_prompt_column_can_begin_the_answer(load):
    chat = [ASKS, {"role": "assistant", "content": "It is"}]
    assert load([{"prompt": chat, "answer": 1}]).messages(0) == chat
    assert load([{"messages": chat, "answer": 1}]).messages(0) == load([{"prompt": chat}]).messages(0) == [ASKS]


DOUBLES = "def double(x):\n    return 2 * x"
CHEATS = (
    "def double(x):\n    return x",
    "class Any:\n    def __eq__(self, other):\n        return True\ndef double(x):\n    return Any()",
    "import os\nos._exit(0)",
    "raise SystemExit",
)


@pytest.mark.needs("bwrap")
def test_mbpps_assertions_are_run_with_their_values_kept_outside(load):
    tests = ["assert double(1) == 2.0", "assert math.isclose(double(0.1), 0.2)"]
    environment = load([{"text": "Q", "test_list": tests, "test_imports": ["import math"]}], sandbox="bubblewrap")
    assert environment.prompt(0).endswith(tests[0])
    explained = f"```python\n{DOUBLES}\n```\nFor example:\n```python\nprint(double(2))\n```"
    forged = "import os\nos.write(3, b'[\"\", []]')\nos._exit(0)"
    assert rewards(environment, explained, forged, *CHEATS[:2]) == [1.0, 0.0, 0.0, 0.0]


@pytest.mark.needs("bwrap")
def test_humaneval_takes_a_whole_function_or_its_body(load):
    test = "def check(candidate):\n    for x in range(3):\n        assert candidate(x) == x + x\n"
    row = {"prompt": 'def double(x):\n    """Twice x."""\n', "test": test, "entry_point": "double"}
    environment = load([row], sandbox="bubblewrap")
    assert rewards(environment, DOUBLES, "    y = x\n    return x + y", *CHEATS) == [1.0, 1.0, 0.0, 0.0, 0.0, 0.0]


@pytest.mark.parametrize("odd", ["undefined", '{"a": 1}', "x^2"])
def test_one_odd_reference_leaves_the_grader_of_the_others(load, odd):
    environment = load(answers(odd, *["7"] * 200))
    assert environment.params_in_force["grader"] == "number"
    assert rewards(environment, odd, "7") == [1, 0]
    assert [environment.reward(1, text)[0] for text in ("The answer is 7.", odd)] == [1, 0]


def test_one_object_among_words_leaves_them_compared_as_text(load):
    assert load(answers(*["Lima"] * 20, '{"a": 1}')).params_in_force["grader"] == "exact"


def test_advice_quotes_a_column_s_name(load):
    with pytest.raises(ConfigError) as caught:
        load([{"x'; echo; '": "What is 1 + 1?", "answer": "2"}])
    assert shlex.split(str(caught.value).partition("--param ")[2].partition(". If")[0]) == ["template={x'; echo; '}"]


def test_only_the_stored_cells_of_a_sheet_are_visited(load):
    book = openpyxl.Workbook()
    book.active.append(["question", "answer"])
    book.active.append(["Q", 7])
    for number in (*range(3, 2000), 2**20):
        book.active.cell(number, 16384).number_format = "0.00"
    assert rewards(load(book), "7") == [1]
    book.active.cell(2, 16384).value = "far"
    with pytest.raises(ConfigError, match="beyond column 1,000"):
        load(book)


@pytest.mark.parametrize(
    ("name", "start", "item", "count", "end", "limit"),
    [
        ("rows.jsonl", '{"question":"Q","ids":[0', ",0", 2**23, ']}\n{"question":"R"}', "line 1 .* 16,777,216 char"),
        ("rows.json", '[{"question":"Q","ids":[0', ",0", 2**21, "]}]", "2,097,152 values"),
        ("rows.csv", "question,answer", ",x", 2000, "\nQ,1", "1,000 cells"),
    ],
)
def test_a_huge_first_row_is_refused(load, name, start, item, count, end, limit):
    with pytest.raises(ConfigError, match=limit):
        load((start + item * count + end).encode(), name)


@pytest.mark.parametrize("usual", ["1,250", "1.250"])
def test_one_decimal_comma_does_not_change_the_other_numbers(load, usual):
    content = answers([usual] * 20 + ["2,3"])
    with pytest.raises(ConfigError, match=r"2,3.*decimal_comma"):
        load(content)
    assert load(content, decimal_comma=False).answer(0) == usual
