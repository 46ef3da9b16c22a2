"""Which completions `generate --demonstrations-out` keeps, with reward code at any scale."""

import json
from pathlib import Path

import pytest

from p2prl.operations.pass_marks import PassMarks
from tests.unit.cli.test_demonstrations import files, new, sums, write  # noqa: F401
from tests.unit.cli.test_own_data import p2prl

REWARDS = """
def correct(completions, answer, **columns):
    return [5.0 * (text.strip() == right) for text, right in zip(completions, answer)]


def brief(completions, **columns):
    return [6 / (1 + len(text)) for text in completions]
"""


def marks_of(*probes, seen=(), all_grade=False):
    """Each probe has one completion's values for several rows."""
    marks = PassMarks(["correct", "form"], all_grade=all_grade)
    for correct, form in probes:
        marks.see_across_rows([{"correct": value, "form": form} for value in correct])
    for correct in seen:
        marks.see({"correct": correct})
    return marks


@pytest.mark.parametrize(("right", "wrong"), [(1, 0), (5, 0), (100, -100), (1, -1), (8, 3)])
def test_the_better_of_two_grades_passes_whatever_the_form_earns(right, wrong):
    marks = marks_of(([right, wrong, wrong], 3), ([wrong, wrong], 0.25))
    assert not marks.doubt and marks.marks == {"correct": right}
    assert marks.passes({"correct": right, "form": 0.25}) and not marks.passes({"correct": wrong, "form": 3})
    assert not marks.passes({"correct": None, "form": 3})


def test_of_many_grades_only_one_is_known_to_be_the_highest():
    marks = marks_of(([1, 0.2, 0], 1), seen=[0.5, 0.9])
    assert not marks.doubt and not marks.passes({"correct": 0.9})
    assert "partial" in marks_of(([3, 0.5, 0], 1)).doubt and "partial" in marks_of(([0.5, 0], 1)).doubt


def test_a_teacher_that_is_always_wrong_sets_no_mark():
    assert "every completion 0" in marks_of(([0, 0], 3)).doubt
    assert "partial" in marks_of(([0, -1], 3)).doubt, "a query that runs earns 0, and a right one would earn 1"
    assert "other prompts" in marks_of(([1, 1], 1), seen=[0]).doubt, "one function pays for the form and the answer"
    assert "every completion 3" in marks_of(([3], 1), all_grade=True).doubt


def generate(*words):
    result = p2prl(Path.cwd(), "generate", "mine.toml", "--trust-code", "--demonstrations-out", "out.jsonl", *words)
    lines = Path("out.jsonl").read_text().splitlines() if Path("out.jsonl").exists() else []
    return result, [json.loads(line) for line in lines]


@pytest.mark.slow
def test_a_reward_for_the_form_lets_no_wrong_answer_pass():
    Path("rewards.py").write_text(REWARDS)
    new("mine", "--reward", "rewards.py", "--no-trust-code")
    result, rows = generate("--count", "80")
    answers = {row["question"]: row["answer"] for row in sums(10, 30)}
    assert rows and all(answers[row["prompt"][0]["content"]] == row["completion"][0]["content"] for row in rows)
    assert "5 from correct" in result.output and "correct 5, brief 2" in result.output


@pytest.mark.slow
def test_the_threshold_is_asked_for_where_no_answer_was_right():
    Path("rewards.py").write_text(REWARDS)
    write("rows.jsonl", [row | {"answer": "never"} for row in sums(10, 30)])
    new("mine", "--reward", "rewards.py", "--no-trust-code")
    result, rows = generate()
    assert result.exit_code and "--pass-at" in result.output and not rows
    assert len(generate("--pass-at", "1")[1]) == 4
