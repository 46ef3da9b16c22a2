"""`--demonstrations` in `recipe new` and `recipe continue`, and `generate --demonstrations-out`, with the built-in model."""

import csv
import json
from pathlib import Path

import pytest

from p2prl import recipe as recipes
from p2prl.cli.swarm.join import remember_run
from p2prl.operations.inputs import demonstrations as inputs
from p2prl.operations.inputs.stored_rows import held_out_tasks
from p2prl.recipe.warm_start import schedule
from p2prl.runtime.identity import Identity
from p2prl.runtime.paths import Home
from tests import families
from tests.unit.cli.homes import add_versions
from tests.unit.cli.test_founders_changes import found, run
from tests.unit.cli.test_model_checks import SWITCHED
from tests.unit.cli.test_own_data import p2prl
from tests.unit.cli.test_recipe_command import TASKS

pytestmark = pytest.mark.slow
SOLVED = ("--demonstrations", "solved.jsonl")


def sums(first, last, column="answer"):
    pairs = ((a, b) for a in range(first, last) for b in range(10, 14))
    return [{"question": f"{a}+{b}=", column: str(a + b)[::-1]} for a, b in pairs]


def write(name, rows):
    Path(name).write_text("".join(json.dumps(row) + "\n" for row in rows))


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write("rows.jsonl", sums(10, 30))
    write("test.jsonl", sums(70, 73))
    write("solved.jsonl", sums(10, 13, "completion"))


def new(name, *words):
    said = run("recipe", "new", name, "--data", "rows.jsonl", "--test", "test.jsonl", *words)
    return recipes.load(Path(f"{name}.toml")), said


def trained(*words):
    """Return a run with demonstrations that has three versions."""
    recipe = found(*words)
    home = Home.locate("home").of(recipe.swarm_id)
    home.create()
    add_versions(home, 3, (1, 3), recipe=recipe)
    return recipe


def continued(*words):
    said = run("recipe", "continue", "mine.toml", *words)
    return recipes.load(Path("mine.toml")), said


@pytest.mark.parametrize("column", ["completion", "response"])
def test_rows_of_a_column_that_a_label_rejects_are_counted(column):
    rows = enumerate(sums(10, 12))
    write("rows.jsonl", [row | {column: row["answer"], "label": number > 1} for number, row in rows])
    _, said = new("mine", "--param", "answer=answer", "--demonstrations", f"column:{column}")
    assert "on 6 demonstrations" in said and "2 of 8" in said and "marked as bad" in said


@pytest.mark.parametrize(("largest_tiny", "wanted"), [(10**9, 4e-4), (0, 2e-5)])
def test_a_given_rate_is_not_that_of_the_warm_start(monkeypatch, largest_tiny, wanted):
    monkeypatch.setattr("p2prl.operations.defaults.training_choice.SENDABLE", largest_tiny)
    model = ("--model", f"folder:{TASKS / 'two-largest'}", "--set=learner.training=full", "--no-try")
    for name, rate in (("automatic", "auto"), ("given", "1e-4")):
        recipe, _ = new(name, *SOLVED, *model, f"--set=learner.learning_rate={rate}")
        assert schedule(recipe, 12).learning_rate == wanted


def test_mistakes_show_before_anyone_trains():
    wrong = {"question": "20+10=", "completion": "30"}
    write(
        "solved.jsonl",
        [*sums(10, 12, "completion"), *sums(70, 71, "completion"), wrong, wrong | {"completion": "1" * 99}],
    )
    recipe, said = new("mine", *SOLVED)
    assert recipe.warm_start_step == 1
    assert "on 9 demonstrations" in said and "10+10=\u27e602" in said
    assert "4 of 14 (first in row 9) have a prompt of the test set" in said and "(first in row 14) are longer" in said
    assert "mean of 0.889" in said and "row 13" in said
    assert "on 9 demonstrations" in run("recipe", "check", "mine.toml")


def test_rows_that_the_task_lacks_are_scored_by_their_own_columns():
    write("solved.jsonl", [row | {"completion": "1"} for row in sums(40, 41)])
    assert "4 of them got only 0" in new("scored", *SOLVED)[1]
    for column in ("completion", "output", "answer"):
        write("solved.jsonl", [*sums(10, 11, column), *sums(40, 41, column)])
        assert "can't score 4 of the 8" in new(column, *SOLVED)[1]
    write("solved.jsonl", [row | {"completion": row["answer"] + "0" * (row in sums(40, 41))} for row in sums(29, 41)])
    assert "got only 0" in new("both", *SOLVED)[1]


def test_a_copy_with_another_template_needs_them_again():
    new("first", *SOLVED)
    words = (
        "recipe",
        "new",
        "mine",
        "--from",
        "first.toml",
        "--data",
        "rows.jsonl",
        "--param",
        "template=0+{question}",
    )
    assert "another template" in p2prl(Path.cwd(), *words).output and not Path("mine.toml").exists()
    assert "0+10+10=\u27e602" in run(*words, *SOLVED)


def test_every_row_is_shown_under_its_number_in_the_file_or_counted_with_its_cause():
    turns = [
        {"role": role, "content": text} for role, text in zip(["user", "assistant"] * 3, ["1+1=", "2"] * 3, strict=True)
    ]
    turns[3]["loss"] = False
    rejected = {"prompt": "40+10=", "completion": "99", "label": False}
    good = {"prompt": "40+10=", "completion": "05", "label": True, "source": "me"}
    long = good | {"completion": "1" * 99}
    rows = [rejected, rejected | {"label": 0}, good | {"completion": ""}, good, {"messages": turns}, long]
    write("solved.jsonl", [*rows, good | {"split": "dev"}])
    recipe, said = new("mine", *SOLVED)
    assert (
        "2 of 6 (first in line 1 of solved.jsonl) are marked as bad" in said
        and "1 rows of solved.jsonl are marked" in said
    )
    assert "1 of 6 (first in line 3 of solved.jsonl) can't be trained" in said and "(first in row 6) are longer" in said
    assert "are not used: source" in said
    text = run("recipe", "demonstrations", "mine.toml")
    assert "--- row 5\n1+1=\u27e62\u27e71+1=21+1=\u27e62\u27e7\n--- row 6\n! Left out" in text
    first, _, last = json.loads(run("recipe", "demonstrations", "mine.toml", "--json").splitlines()[-1])[
        "demonstrations"
    ]
    assert [(span["text"], span["is_trained"], len(span["token_ids"])) for span in first["spans"]] == [
        ("40+10=", False, 6),
        ("05", True, 3),
    ]
    assert (first["row"], last["spans"]) == (4, []) and "max_new_tokens" in last["left_out"]


def test_the_tasks_own_file_works_where_its_answer_is_named():
    write("own.jsonl", sums(10, 30, "digits"))
    words = ("--data", "own.jsonl", "--param", "answer=digits")
    assert "from the column digits" in run("recipe", "new", "mine", *words, "--demonstrations", "own.jsonl")
    assert "a mean of 1." in run("recipe", "new", "copy", "--from", "mine.toml", "--demonstrations", "own.jsonl")


def test_a_column_that_the_reward_takes_is_neither_unused_nor_advised_for_the_prompt():
    write("own.jsonl", [row | {"note": "a b c"} for row in sums(10, 30, "digits")])
    Path("rewards.py").write_text("def same(completions, digits, **columns):\n    return [0.0 for _ in completions]\n")
    said = run("recipe", "new", "mine", "--data", "own.jsonl", "--reward", "rewards.py", "--no-trust-code")
    assert "uses these columns: note." in said and "template=" not in said


def test_demonstrations_with_thoughts_keep_thinking_on(tmp_path):
    model = families.write(families.FAMILIES["llama"], tmp_path / "model", SWITCHED)
    write("solved.jsonl", [row | {"reasoning": "Add."} for row in sums(10, 12)])
    recipe, said = new("mine", *SOLVED, "--model", f"folder:{model}", "--no-try")
    assert not recipe.model.template_options and "\u27e6<think>\n    Add." in said


def test_a_stage_whose_column_has_more_rows_does_not_repeat_it():
    parent = trained("--data", "rows.jsonl", "--demonstrations", "column:answer")
    write("more.jsonl", sums(10, 31))
    run("recipe", "new", "stage", "--from", "mine.toml", "--data", "more.jsonl", "--demonstrations", "column:answer")
    said = run("recipe", "continue", "stage.toml", "--test", "test.jsonl")
    recipe = recipes.load(Path("stage.toml"))
    assert recipe.warm_start == parent.warm_start and recipe.warm_start_step == 1 and "are not used" in said


def test_a_file_a_spreadsheet_and_a_column_give_one_swarm():
    write("solved.jsonl", sums(10, 30, "completion"))
    with Path("solved.csv").open("w", encoding="utf-8-sig", newline="") as file:
        csv.writer(file, delimiter=";").writerows(
            [["Question ", "Completion"], [], *(row.values() for row in sums(10, 30))]
        )
    sources = ("solved.jsonl", "solved.csv", "column:answer")
    assert len({new(f"r{number}", "--demonstrations", each)[0].swarm_id for number, each in enumerate(sources)}) == 1


@pytest.mark.parametrize(
    ("words", "cause"),
    [
        (("--demonstrations", "test.jsonl"), "no demonstration can be used"),
        (("--demonstrations", "column:solution"), "answer, question"),
        (("--demonstrations", "rows.jsonl"), "more than 20 rows"),
        (("--demonstrations", "none.jsonl"), "no file"),
        (("--set", "warm_start.epochs=2"), "--demonstrations"),
    ],
)
def test_a_recipe_without_usable_demonstrations_is_not_written(words, cause, monkeypatch):
    monkeypatch.setattr(inputs, "MAX_ROWS", 20)
    result = p2prl(Path.cwd(), "recipe", "new", "mine", "--data", "rows.jsonl", "--test", "test.jsonl", *words)
    assert result.exit_code and cause in result.output and not Path("mine.toml").exists()


@pytest.mark.parametrize(
    ("words", "step"),
    [
        (("--set", "learner.learning_rate=1e-5"), 1),
        ((*SOLVED, "--set", "warm_start.epochs=9"), 1),
        (("--demonstrations", "", "--version", "1"), 1),
        (("--demonstrations", "more.jsonl"), 4),
        (("--demonstrations", "", "--version", "0"), 0),
        (("--version", "0"), 1),
    ],
)
def test_a_successor_repeats_it_only_from_before_it_or_with_other_rows(words, step):
    trained(*SOLVED)
    write("more.jsonl", sums(20, 22, "completion"))
    recipe, said = continued(*words)
    is_due = recipe.awaits_warm_start(recipe.start.step)
    assert recipe.warm_start_step == step and is_due == (step > recipe.start.step) == ("Training begins" in said)
    assert ("has no effect" in said) == ("warm_start.epochs=9" in words)


def test_new_data_puts_no_demonstration_into_the_test_set():
    write("solved.jsonl", sums(30, 60, "completion"))
    write("more.jsonl", sums(10, 60))
    run("recipe", "new", "split", "--data", "more.jsonl")
    home = Home.locate("home")
    solved = {row["question"] for row in sums(30, 60)}
    assert held_out_tasks(home, recipes.load(Path("split.toml"))) & solved
    run("recipe", "new", "mine", "--data", "rows.jsonl", *SOLVED)
    parent = found_from_file()
    add_versions(home.of(parent.swarm_id), 2, (2,), recipe=parent)
    recipe, _ = continued("--data", "more.jsonl")
    assert not held_out_tasks(home, recipe) & solved
    write("test.jsonl", sums(30, 31) + sums(70, 71))
    recipe, said = continued("--test", "test.jsonl")
    assert held_out_tasks(home, recipe) == {row["question"] for row in sums(70, 71)} and "leaves out 4 rows" in said


def found_from_file():
    home = Home.locate("home")
    Identity.create(home.identity)
    recipe, text = recipes.find("mine.toml")
    remember_run(home, recipe, text)
    home.of(recipe.swarm_id).create()
    return recipe


def test_a_teacher_writes_each_accepted_prompt_once_and_overwrites_nothing():
    new("teacher")
    words = ("generate", "teacher.toml", "--count", "999", "--demonstrations-out")
    report = json.loads(run(*words, "good.jsonl", "--json").splitlines()[-1])
    rows = [json.loads(line) for line in Path("good.jsonl").read_text().splitlines()]
    answers = {row["question"]: row["answer"] for row in sums(10, 30)}
    written = {row["prompt"][0]["content"]: row["completion"][0]["content"] for row in rows}
    assert 0 < len(rows) == len(written) == report["num_demonstrations"] < len(report["groups"]) == len(answers)
    assert all(int(answers[question]) == int(text) for question, text in written.items())
    assert "a mean of 1." in new("student", "--demonstrations", "good.jsonl")[1]
    assert "exists" in p2prl(Path.cwd(), *words, "good.jsonl").output and len(
        Path("good.jsonl").read_text().splitlines()
    ) == len(rows)
    assert p2prl(Path.cwd(), *words, "none.jsonl", "--pass-at", "2").exit_code and not Path("none.jsonl").exists()
