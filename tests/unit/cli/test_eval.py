"""`p2prl eval` with the built-in model: sampling, and test sets that the recipe does not name."""

import json
from pathlib import Path

import pytest

from tests.unit.cli.test_own_data import p2prl, sums

REWARDS = "def level(completions, level, **columns):\n    return list(map(float, level))\n"
SENSITIVE = """
def size(completions, **columns):
    return [len(completions)] * len(completions)

def step(completions, trainer_state, **columns):
    return [trainer_state.global_step] * len(completions)

def votes(completions, **columns):
    return [completions.count(text) / 100 for text in completions]
"""


@pytest.fixture(autouse=True)
def other_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("other.csv").write_text("question,answer,level\n10+20=,03,1\n11+21=,23,2\n12+22=,9999,6\n")
    Path("other.py").write_text(REWARDS)


def report_of(folder, *words):
    result = p2prl(folder, "eval", "addition", *words, "--json")
    assert result.exit_code == 0, result.output
    return json.loads(result.stdout)


@pytest.mark.slow
def test_samples_give_pass_at_k_and_every_completion(tmp_path):
    report = report_of(
        tmp_path, "--test", "other.csv", "--param", "grader=exact", "--samples", "8", "--out", "all.jsonl"
    )
    rows = [json.loads(line) for line in Path("all.jsonl").read_text().splitlines()]
    assert len(rows) == 24 and report["num_prompts"] == 3
    assert report["pass_at"]["1"] == pytest.approx(sum(row["reward"] for row in rows) / 24)
    assert report["pass_at"]["8"] == pytest.approx(2 / 3)  # the third reference is wrong


@pytest.mark.slow
def test_other_reward_functions_get_the_columns_of_the_other_test_set(tmp_path):
    report = report_of(tmp_path, "--test", "other.csv", "--reward", "other.py", "--trust-code", "--greedy")
    assert report["reward"] == report["functions"]["level"] == 3


@pytest.mark.parametrize(
    ("words", "fact"),
    [
        ("--reward other.py", "--test"),
        ("--test other.csv --reward other.py", "--trust-code"),
        ("--test other.csv --reward other.py --param grader=exact", "replace the grader"),
        ("--test sums.jsonl --reward other.py", "'level'"),
        ("--test header.csv", "header.csv"),
        ("--test missing.csv", "missing.csv"),
    ],
)
def test_a_wrong_test_set_is_refused_with_its_cause(tmp_path, words, fact):
    Path("sums.jsonl").write_text(sums(1, 3))
    Path("header.csv").write_text("question,answer\n")
    result = p2prl(tmp_path, "eval", "addition", *words.split())
    assert result.exit_code == 2 and fact in result.output


def test_a_new_recipe_refuses_a_test_set_without_a_column_that_the_reward_needs(tmp_path):
    Path("sums.jsonl").write_text(sums(1, 3))
    result = p2prl(tmp_path, "recipe", "new", "x", "--env", "other.csv", "--test", "sums.jsonl", "--reward", "other.py")
    assert result.exit_code == 2 and "the test set has the columns answer, question" in result.output


@pytest.mark.slow
def test_every_command_gives_reward_functions_whole_groups_and_reports_each_by_itself(tmp_path):
    Path("sums.jsonl").write_text(sums(10, 30))
    Path("sensitive.py").write_text(SENSITIVE)

    def run(words):
        result = p2prl(tmp_path, *words.split(), "--json")
        assert result.exit_code == 0, result.output
        return json.loads(result.stdout)

    settings = "--set sampling.group_size=3 --set learner.last_version=7"
    words = f"recipe new x --data sums.jsonl --test other.csv --reward sensitive.py {settings} --no-trust-code"
    assert p2prl(tmp_path, *words.split()).exit_code == 0
    sampled = run("eval x.toml --samples 4 --trust-code")
    assert (sampled["functions"]["size"], sampled["functions"]["step"], sampled["num_prompts"]) == (3, 7, 3)
    assert (sampled["pass_at"]["4"], sampled["function_pass_at"]["votes"]["4"]) == (1, 0)
    assert "eval.best_by" in str(sampled["warnings"]) and "size never varies" in str(sampled["warnings"])

    greedy = run("eval x.toml --greedy --version 0 --against base --out all.jsonl --trust-code")
    assert greedy["functions"]["size"] == 3 and greedy["standard_error"] > 0
    assert greedy["difference"]["functions"]["step"]["reward"] == 0
    assert [warning.split()[0] for warning in greedy["warnings"] if "--greedy" in warning] == ["votes"]
    assert len(Path("all.jsonl").read_text().splitlines()) == 6

    trial = run("recipe try x.toml --prompts 4 --trust-code")
    assert (trial["functions"]["size"], trial["functions"]["step"]) == (3, 7) and "size never varies" in str(
        trial["warnings"]
    )


@pytest.mark.slow
def test_another_test_set_gets_the_trained_template(tmp_path):
    Path("rows.csv").write_text("question,answer\n" + "".join(f"{number}+20,1\n" for number in range(10, 60)))
    p2prl(tmp_path, "recipe", "new", "a", "--from", "addition", "--data", "rows.csv", "--param", "template={question}=")
    words = ["eval", "a.toml", "--test", "rows.csv", "--greedy", "--limit", "2", "--out", "all.jsonl"]
    assert p2prl(tmp_path, *words).exit_code == 0
    assert json.loads(Path("all.jsonl").read_text().splitlines()[0])["prompt"].endswith("+20=")
