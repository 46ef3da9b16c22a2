"""Data that is easily misread: games, totals, operands, merged cells and remarks."""

import json

import openpyxl
import pytest

from p2prl.data.convert import ConvertOptions, convert
from p2prl.data.files import TEST, TRAIN, DataFile
from p2prl.errors import ConfigError

GAME = ConvertOptions(has_reward=True, has_reset=True)


def chat(text, role="user"):
    return [{"role": role, "content": text}]


def jsonl(path, rows, split=""):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return DataFile(path, split)


def converted(*files, options=ConvertOptions()):
    target = files[0].path.with_name("converted")
    result = convert(files, target, options)
    return [json.loads(line) for line in target.read_text().splitlines()], " ".join(result.notes), result


def workbook(path, rows, *merged):
    book = openpyxl.Workbook()
    for row in rows:
        book.active.append(row)
    for cells in merged:
        book.active.merge_cells(cells)
    book.save(path)
    return DataFile(path, "")


def test_rows_with_one_prompt_are_different_tasks_for_an_environment(tmp_path):
    rows = [{"prompt": chat("Guess."), "secret": number} for number in range(200)]
    train, test = jsonl(tmp_path / "a.jsonl", rows[:181], TRAIN), jsonl(tmp_path / "b.jsonl", rows[180:], TEST)
    _, notes, result = converted(train, test, options=GAME)
    assert (result.counts[TRAIN], result.counts[TEST]) == (180, 20) and "1 training rows are the same" in notes
    assert 5 < converted(jsonl(tmp_path / "all.jsonl", rows), options=GAME)[2].counts[TEST] < 40


def test_a_game_of_equal_rows_is_in_both_splits(tmp_path):
    rows = [{"prompt": chat(f"Play game {game}."), "game": game} for game in range(30) for _ in range(20)]
    written, notes, _ = converted(jsonl(tmp_path / "a.jsonl", rows), options=GAME)
    assert [row["game"] for row in written if row["_split"] == TEST] == sorted([*range(30)] * 2) and "games" in notes
    both = jsonl(tmp_path / "a.jsonl", rows[:15], TRAIN), jsonl(tmp_path / "b.jsonl", rows[:5], TEST)
    assert converted(*both, options=GAME)[2].counts == {TRAIN: 15, TEST: 5}


@pytest.mark.parametrize("prompt", [{}, {"prompt": ""}, {"prompt": chat("")}])
def test_only_an_environment_may_write_the_whole_prompt(tmp_path, prompt):
    file = jsonl(tmp_path / "a.jsonl", [prompt | {"level": level} for level in range(3)])
    assert json.loads(converted(file, options=GAME)[0][0]["_chat"]) == chat("")
    with pytest.raises(ConfigError, match=r"is empty|nothing in column|none is known"):
        converted(file, options=ConvertOptions(has_reward=True))


def test_rewards_get_objects_in_their_order_and_the_role_developer_is_the_system(tmp_path):
    row = {"prompt": chat("Be brief.", "developer") + chat("Who?"), "gold": {"name": "A", "age": 3}}
    (written,), _, _ = converted(jsonl(tmp_path / "a.jsonl", [row]), options=ConvertOptions(has_reward=True))
    assert json.dumps(written["gold"]) == json.dumps(row["gold"]) and written["prompt"][0]["role"] == "system"


@pytest.mark.parametrize("label", ["Total", "TOTALS:", "Grand total (2 rows)", "Summe"])
def test_a_row_of_totals_is_left_out_and_named(tmp_path, label):
    rows = [["question", "answer"], ["Total cost of 2 at 3?", 6], ["sum", "noun"], [label, 63]]
    (tmp_path / "a.csv").write_text("".join(f"{question},{answer}\n" for question, answer in rows))
    for file in (DataFile(tmp_path / "a.csv", ""), workbook(tmp_path / "a.xlsx", rows)):
        written, notes, _ = converted(file)
        assert len(written) == 2 and "row 4 of a." in notes and "totals" in notes


@pytest.mark.parametrize(
    ("question", "answer", "grader"),
    [("Add 1, 2 and 0.", 3, "number"), ("Add them.", 9, "number"), ("1+1?", "B", "choice"), ("1+1?", 1, "choice")],
)
def test_columns_a_b_c_are_options_only_if_the_answer_chooses_one(tmp_path, question, answer, grader):
    row = {"question": question, "a": 1, "b": 2, "c": 0, "answer": answer}
    _, notes, result = converted(jsonl(tmp_path / "a.jsonl", [row]))
    assert result.grader == grader and ("a, b, c are" in notes or answer == "B")


def test_a_merged_cell_counts_in_each_row_and_a_remark_in_none(tmp_path):
    rows = [["context", "question", "answer"], ["Ann has a cat.", "Who?", "Ann", None, "check this"]]
    rows += [[None, "What?", "a cat"], ["Bo has a dog.", "Who?", "Bo"]]
    written, notes, _ = converted(workbook(tmp_path / "a.xlsx", rows, "A2:A3"))
    assert [row["context"][:2] for row in written] == ["An", "An", "Bo"] and "beside the table" in notes


def test_rows_that_name_an_operation_or_hold_an_expression_are_no_totals(tmp_path):
    file = DataFile(tmp_path / "a.csv", "")
    file.path.write_text("op,x,y,answer\nmean,2,4,3\nproduct,2,3,6\nsum,1,2,3\nsum,5,5,10\nAverage,2.5,3.5,5.5\n")
    written, notes, _ = converted(file, options=ConvertOptions(template="The {op} of {x} and {y}?"))
    assert [row["op"] for row in written] == ["mean", "product", "sum", "sum"] and "row 6 of a.csv" in notes
    file.path.write_text("kind,question,answer\ntotal,4+4+4,12\nsum,1 + 2,3\n")
    assert len(converted(file)[0]) == 2


def test_merged_cells_make_no_task_of_a_subtotal_or_of_the_header(tmp_path):
    rows = [["topic", "question", "answer", "more"], [None, None, None, "level"], ["Sums", "1+1?", 2, 1]]
    rows += [[None, "Subtotal", 2], ["Products", "2*3?", 6, 1]]
    written, notes, _ = converted(workbook(tmp_path / "a.xlsx", rows, "A1:A2", "B1:B2", "C1:C2", "A3:A4"))
    assert [row["question"] for row in written] == ["1+1?", "2*3?"] and "row 4 of a.xlsx" in notes


def test_the_columns_a_b_c_of_an_environment_stay_out_of_its_prompt(tmp_path):
    row = {"prompt": "Open the lock.", "a": 4, "b": 7, "c": 9}
    assert converted(jsonl(tmp_path / "a.jsonl", [row]), options=GAME)[2].template == "{prompt}"
    assert "{a}" in converted(jsonl(tmp_path / "a.jsonl", [row | {"answer": "B"}]), options=GAME)[2].template


def test_the_suggested_template_works_for_rows_without_a_prompt(tmp_path):
    file = jsonl(tmp_path / "a.jsonl", [{"riddle": "What has keys?", "solution": "piano"}])
    assert """'template="{riddle}"'""" in converted(file, options=GAME)[1]
    assert converted(file, options=ConvertOptions(has_reward=True, has_reset=True, template="{riddle}"))[0]


def test_a_remark_makes_no_row_the_header_of_unknown_columns(tmp_path):
    rows = [["Haggling"], ["stall", "floor"], ["east", 3], ["west", 4, None, "check"], ["north", 5]]
    written, _, _ = converted(workbook(tmp_path / "a.xlsx", rows), options=GAME)
    assert [(row["stall"], row["floor"]) for row in written] == [("east", 3), ("west", 4), ("north", 5)]


@pytest.mark.parametrize("question", ["Add 1, 2 and 3.", "Which is even?"])
def test_the_note_on_operands_advises_no_grader_beside_reward_functions(tmp_path, question):
    file = jsonl(tmp_path / "a.jsonl", [{"question": question, "a": 1, "b": 2, "c": 3, "answer": 2}])
    notes = converted(file, options=ConvertOptions(has_reward=True))[1]
    assert "--param template" in notes and "--param grader" not in notes


@pytest.mark.parametrize("column", ["rationale", "Explanation", "cot", "reasoning_steps", "story"])
def test_no_hint_puts_a_worked_solution_into_the_prompt(tmp_path, column):
    file = DataFile(tmp_path / "a.csv", "")
    file.path.write_text(
        f"question,{column},answer\n" + "".join(f"How many?,Ann has {n} and gets one more,{n + 1}\n" for n in range(9))
    )
    assert (f"{{{column}}}" in converted(file)[1]) == (column == "story")


def test_a_founder_whose_reward_reads_the_label_is_told_how_to_get_scores_by_label(tmp_path):
    file = jsonl(tmp_path / "a.jsonl", [{"prompt": "Pie:", "kind": "food", "shop": "A"}])
    assert "--param answer=COLUMN" in converted(file, options=ConvertOptions(has_reward=True))[1]
    assert "answer=" not in converted(file, options=ConvertOptions(has_reward=True, answer="kind"))[1]
