"""The reasoning task has the properties that its study relies on, and the study tunes by validation problems."""

import json
import random
import runpy
from statistics import fmean, median

import pytest
from click.testing import CliRunner

from benchmarks.harness.report import add_line, read_lines
from benchmarks.reasoning import study, task
from benchmarks.staleness.off_policy_run import Arm, Evaluation, Run, recipe_for, schedule, settings_of
from p2prl.errors import ConfigError
from p2prl.recipe import find
from p2prl.trainer.objective_options import recipe_objective
from tests.architecture.test_readme import ROOT


def test_demonstrations_are_long_and_right_only_through_their_steps():
    source = random.Random(0)
    problems = [task.draw_problem(source) for _ in range(1000)]
    texts = [task.demonstration(digits, source).split() for digits in problems]
    answers = [str(sum(digits) % task.MODULUS) for digits in problems]
    assert median(map(len, texts)) >= 200 and sum(len(words) > 600 for words in texts) >= 10
    assert 0.1 < fmean(words[-1] == answer for words, answer in zip(texts, answers, strict=True)) < 0.4
    assert max(map(answers.count, set(answers))) < 1.5 * len(answers) / task.MODULUS
    assert set().union(*texts) <= set(task.vocabulary())


def test_a_range_of_staleness_has_its_middle_as_the_mean():
    delays = [step - versions[0] for step, versions in enumerate(schedule("30-34", 0, 40, 2))]
    assert delays == [*range(35), *range(30, 35)]


@pytest.mark.parametrize("name", ["gepo", "vcpo", "a3po"])
def test_rivals_run_as_published(name):
    new = find("smollm2-sums")[0]
    rival = recipe_for(new, *study.candidates(name, [2e-4]))
    published = find(f"{name}-as-published")[0]
    assert recipe_objective(rival).options == recipe_objective(published).options
    for key in ("step_size", "step_power", "step_unsolved"):
        assert getattr(rival.objective, key) == getattr(published.objective, key)
    for key in ("learning_rate", "betas", "weight_decay", "relative_grad_norm", "warmup_steps"):
        assert getattr(rival.learner, key) == getattr(published.learner, key)


def test_the_rate_is_chosen_by_validation_and_gains_compare_with_the_best_fresh_arm(tmp_path, monkeypatch):
    recipe = find("smollm2-sums")[0]
    monkeypatch.setattr(study, "task_recipe", lambda home: recipe)
    low, high = study.candidates("grpo", [1e-4, 3e-4])
    ends = [(low, "30-34", 0.5, 0.6), (high, "30-34", 0.9, 0.4), (low, "0", 0.6, 0.6), ("default", "0", 0.8, 0.8)]
    for objective, staleness, tested, validated in ends:
        settings = settings_of(recipe_for(recipe, objective))
        curves = ({0: 0.2, 192: tested}, {0: 0.2, 192: validated})
        add_line(
            tmp_path / "raw", Run(recipe.name, settings, Evaluation(256, 1, 128), Arm(objective, staleness), 0, *curves)
        )
    result = CliRunner().invoke(study.reasoning, ["--raw", str(tmp_path / "raw"), "--finished", "--json"])
    (stale,) = (row for row in json.loads(result.stdout)["runs"] if row["staleness"] != "0")
    assert (stale["learning_rate"], stale["kept_share"]) == (1e-4, pytest.approx(0.5))


@pytest.mark.parametrize(
    "wrong", ["--objectives=default,gepoo", "--objectives=grpo:lr=1", "--staleness=34-30", "--plot=p.txt", "--finished"]
)
def test_wrong_arguments_are_refused_before_any_training(wrong, tmp_path, monkeypatch):
    monkeypatch.setattr(study, "task_recipe", lambda home: find("smollm2-sums")[0])
    result = CliRunner().invoke(study.reasoning, ["--raw", str(tmp_path / "raw"), wrong])
    assert isinstance(result.exception, ConfigError) and not (tmp_path / "raw").exists()


def test_the_demonstrations_of_the_animals_are_well_formed_and_right():
    example = runpy.run_path(str(ROOT / "configs/examples/animals.py"))
    words = example["ANIMALS"].split()
    for seed in range(20):
        question, solution, answer = example["problem"](random.Random(seed), words, example["OTHERS"].split())
        assert solution.endswith(f"{answer}.\nThe answer is {answer}.")
        assert sum(word in question for word in words) == answer


@pytest.mark.long
def test_the_stored_model_trains_and_the_runs_are_drawn(tmp_path):
    words = ["--objectives", "default", "--steps", "4", "--prompts", "64", "--home", str(tmp_path)]
    words += ["--raw", str(tmp_path / "raw"), "--plot", str(tmp_path / "plot.png")]
    CliRunner().invoke(study.reasoning, words, catch_exceptions=False)
    stale, fresh = read_lines(tmp_path / "raw", Run)
    assert (stale.metrics["age_mean"], fresh.metrics["age_mean"]) == ([0, 1, 2, 3], [0, 0, 0, 0])
    assert 0.1 < stale.held_out[0] < 0.4 and fmean(stale.metrics["entropy"]) >= 0.15
    assert (tmp_path / "plot.png").read_bytes().startswith(b"\x89PNG")
