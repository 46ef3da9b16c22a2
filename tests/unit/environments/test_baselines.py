"""Rewards of answers that never read the task."""

from collections.abc import Callable

import pytest

from p2prl.environments.baselines import ALTERED, COPY, EMPTY, EVERY, SAME, Task, altered, baseline_rewards
from p2prl.environments.sources.dataset import load
from p2prl.recipe import data_folders

TASKS = [Task(f"Write {number}.", str(number)) for number in (3, 3, 5, 8, 9, 12, 14, 15, 16, 17, 18, 19)]


def judged(reward: Callable[[str, str], bool], tasks: list[Task] = TASKS) -> tuple[dict[str, float], list[str]]:
    return baseline_rewards(tasks, lambda place, answer: float(reward(tasks[place].right, answer)))


def test_an_exact_grader_pays_only_for_the_most_common_answer() -> None:
    found, problems = judged(lambda right, answer: answer == right)
    assert found == {EMPTY: 0.0, COPY: 0.0, EVERY: 0.0, SAME: pytest.approx(2 / 12), ALTERED: 0.0}
    assert problems == []


@pytest.mark.parametrize(
    ("reward", "problem"),
    [
        (lambda right, answer: right in answer, "a copy of the prompt earns 1.00"),
        (lambda right, answer: right in answer.split(), "a list of other prompts' right answers earns 1.00"),
        (lambda right, answer: answer != "3", "an empty completion earns 1.00"),
        (lambda right, answer: answer != "", "always the same answer earns 1.00"),
        (lambda right, answer: len(answer) == len(right), "other digits, or other letters, still earn 1.00"),
    ],
)
def test_a_lenient_grader_is_a_problem(reward: Callable[[str, str], bool], problem: str) -> None:
    assert any(problem in each for each in judged(reward)[1])


def test_the_member_of_a_mixture_is_named() -> None:
    mixed = [task._replace(member="strict") for task in TASKS] + [
        task._replace(member="lenient") for task in TASKS[2:5]
    ]
    found, problems = baseline_rewards(
        mixed, lambda place, answer: float(mixed[place].member == "lenient" and answer.startswith("Write"))
    )
    assert found[COPY] == pytest.approx(0.2)
    assert [problem.split(":")[0] for problem in problems] == ["lenient"]


@pytest.mark.parametrize(
    ("right", "other"),
    [
        ("19", "20"),
        ("\\boxed{\\frac{1}{2} x}", "\\boxed{\\frac{2}{3} x}"),
        ("<answer>a zone</answer>", "<answer>b apof</answer>"),
        ("?!", "?!"),
        ("", ""),
    ],
)
def test_an_altered_answer_keeps_its_markup(right: str, other: str) -> None:
    assert altered(right) == other


@pytest.mark.slow
@pytest.mark.parametrize("same_form", [False, True])
def test_school_maths_pays_for_copies_unless_answers_must_be_worked_out(same_form: bool) -> None:
    params = {"grader": "math", "template": "{question}"} | {"same_form": same_form, "no_copy": False}
    task = load("school-maths.jsonl", params, data_folders())
    tasks = [Task(task.prompt(index), task.answer(index) or "") for index in range(60)]
    found, problems = baseline_rewards(tasks, lambda place, answer: task.reward(place, answer)[0])
    assert (found[COPY] == 0.0) == same_form
    assert (problems == []) == same_form
