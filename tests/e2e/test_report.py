"""Runs go wrong on a real node, the report says why, and its advice helps. A high rate stands for hours of training."""

import json
import math
import re
import shlex
import subprocess
import sys
from pathlib import Path
from statistics import fmean

import pytest
import torch
from transformers import LlamaConfig, LlamaForCausalLM

import p2prl
from p2prl import recipe as recipes
from p2prl.node.storage.stored_versions import read_versions
from tests import tiny_model
from tests.e2e.test_python_api import LOCAL

pytestmark = pytest.mark.slow
END = 1
START = 3
QUICK = {"learner.learning_rate": 0.1, "learner.groups_per_step": 4, "sampling.max_new_tokens": 4, "eval.every": 4}
# These models can't tell prompts apart, so exploring would keep them from settling on any answer.
SETTLING = QUICK | {"objective.name": "gepo_token"}
SUMS = [{"prompt": f"{a}+{b}=", "answer": str(a + b)[::-1]} for a in range(30, 50) for b in range(30, 50)]


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def markov_model(odds):
    """Write a model in which only the last token decides the odds of the next."""
    folder = tiny_model.make(Path("model").absolute())
    sizes = {"hidden_size": 16, "intermediate_size": 16, "head_dim": 4, "num_hidden_layers": 1}
    model = LlamaForCausalLM(LlamaConfig.from_pretrained(folder, tie_word_embeddings=False, **sizes)).requires_grad_(
        False
    )
    states = 2**20 * torch.eye(16)
    model.model.embed_tokens.weight[:] = states[0]
    model.lm_head.weight[:] = -8
    for column, (token, following) in enumerate(({END: {END: 1}} | odds).items()):
        model.model.embed_tokens.weight[token] = states[column]
        for other, weight in following.items():
            model.lm_head.weight[other, column] = math.log(weight) / 4
    model.save_pretrained(folder)
    return folder


def rows(*answers, count=120, first=10):
    return [{"prompt": f"w{first + row} w{START}", "answer": answers[row % len(answers)]} for row in range(count)]


def command(line, code=0, with_errors=False):
    words = [
        sys.executable,
        "-m",
        "p2prl",
        "--home",
        "home",
        *shlex.split(re.sub("RECIPE|EDITED.toml", "case.toml", line))[1:],
    ]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == code, done.stdout + done.stderr
    return done.stdout + done.stderr * with_errors


def make(settings, **options):
    return p2prl.make_recipe("case", settings=settings, trust_code=False, home="home", **options)


def follow_advice(code, last, settings, edit=lambda: "", may_stay=False, **options):
    """Train, follow the advice of the one finding, and train again. Return the node, and the first report and curves."""
    recipe = make(settings | {"learner.last_version": last}, **options)
    with p2prl.start(recipe, home="home", config=LOCAL, trust_code=True) as node:
        assert code in [each.code for each in node.wait_for_version(last).health]
    report = node.report()
    curves = node.metrics()
    finding = next(each for each in report.findings if each.code == code)
    command(edit() or finding.command)
    with p2prl.start(home="home", config=LOCAL, trust_code=True) as node:
        node.wait_for_version(last)
    assert may_stay or code not in [each.code for each in node.report().findings]
    return node, report, curves


def accuracy(completions, answer, **columns):
    return [float(text.strip() in right.split()) for text, right in zip(completions, answer, strict=True)]


def tags(completions, **columns):
    return [float("w5" in text) for text in completions]


@pytest.mark.long
def test_a_format_reward_that_wins_is_named_and_outweighed():
    def examine_the_stopped_run():
        assert "accuracy fell" in command("p2prl runs") and "| w5" in command("p2prl report")
        assert "tags 1" in command("p2prl answers")
        node = p2prl.Node("home")
        assert [group.step for group in node.answers(beside=0, count=1)] == [0, 16]
        assert [each.code for each in node.export("best", best=True).findings] == ["function_fell"]
        planned = json.loads(command("p2prl recipe continue --best --set eval.best_by=accuracy --dry-run --json"))
        scores = {row["step"]: row.get("eval_reward/accuracy", 0) for row in node.metrics()[1:]}
        assert scores[planned["step"]] == max(scores.values()) > scores[16]

    task = {"train": rows("w4", "w6"), "test": rows("w4", "w6", first=130), "rewards": [accuracy, tags]}
    settings = SETTLING | {"eval.prompts": 120, "eval.completions": 1}
    model = markov_model({START: {4: 4, 5: 1}})
    node, report, _ = follow_advice("function_fell", 16, settings, examine_the_stopped_run, model=model, **task)
    assert report.changes[1].after < 0.15 < 0.4 < node.report().changes[0].after


@pytest.mark.long
def test_a_held_out_decline_ends_with_rows_like_the_test_set():
    def other_rows():
        (finding, *_) = p2prl.Node("home").report().findings
        Path("more.jsonl").write_text("\n".join(map(json.dumps, rows("w5"))))
        return finding.fix.split("`")[-2].replace("FILE", "more.jsonl")

    task = {"train": rows("w4"), "test": rows("w4 w5", "w6", "w5", count=64, first=130), "rewards": accuracy}
    model = markov_model({START: {4: 2, 5: 3}})
    settings = QUICK | {"learner.undoes_collapses": False}  # Else the leader may undo the decline before step 16.
    node, report, _ = follow_advice("score_collapsed", 16, settings, other_rows, model=model, **task)
    assert (report.verdict, node.report().verdict) == ("worse", "improved")


@pytest.mark.long
def test_a_label_that_takes_over_is_named_and_the_others_are_tried_again():
    answers = ["w4"] * 6 + ["w5"] * 3 + ["w6"]
    task = {"train": rows(*answers), "test": rows(*answers, first=130), "rewards": accuracy}
    settings = SETTLING | {"learner.groups_per_step": 8, "eval.every": 6, "eval.prompts": 120, "eval.completions": 2}
    model = markov_model({START: {4: 1, 5: 1, 6: 1}})
    # This model settles at the floor of entropy, where its favourite's share is about the limit of the finding.
    node, report, _ = follow_advice("one_answer", 24, settings, may_stay=True, model=model, **task)
    assert [row.label for row in report.labels] == ["w4", "w5", "w6"]
    assert node.report().labels[1].after > report.labels[1].after


def test_a_run_that_ends_after_one_evaluation_names_the_label_that_it_never_learned():
    answers = ("w4", "w5", "w6")
    task = {"train": rows(*answers), "test": rows(*answers, first=130), "rewards": accuracy}
    settings = {"learner.last_version": 2, "sampling.max_new_tokens": 4, "eval.prompts": 120, "eval.completions": 2}
    recipe = make(settings, model=markov_model({START: {4: 1, 5: 1}}), **task)
    with p2prl.start(recipe, home="home", config=LOCAL, trust_code=True) as node:
        problems = {each.code: each.message for each in node.wait_for_version(2).health}
    assert "'w6'" in problems["label_never_right"]
    assert [each.code for each in node.report().findings] == ["label_never_right"]


def test_a_collapse_without_evaluations_is_avoided_at_the_advised_rate():
    settings = {"learner.learning_rate": 0.05, "learner.optimiser": "adamw", "learner.warmup_steps": 20}
    settings |= {"learner.groups_per_step": 4, "eval.prompts": 0}
    node, _, curves = follow_advice("reward_collapsed", 40, settings, model="builtin:addition", train=SUMS)
    before, after = (fmean(row["reward"] for row in each[-10:]) for each in (curves, node.metrics()))
    assert before < 0.2 < 0.6 < after


def write_reward(value):
    code = (
        f"def paid(completions, answer, **columns):\n    return [{value} for text, right in zip(completions, answer)]\n"
    )
    Path("paid.py").write_text(code)


@pytest.mark.long
def test_loops_end_once_repeated_text_earns_less():
    write_reward("len(text) / 80")
    settings = QUICK | {"sampling.max_new_tokens": 24, "eval.prompts": 0}
    task = {"model": markov_model({START: {4: 1}, 4: {4: 2, END: 1}}), "train": rows("w4"), "rewards": "paid.py"}
    node, report, curves = follow_advice("loops", 16, settings, lambda: write_reward("1 / len(text.split())"), **task)
    assert all("max_new_tokens" not in each.fix for each in report.findings)
    assert node.metrics()[-1]["completion_length"] < 5 < 15 < curves[-1]["completion_length"]


def test_a_reward_that_pays_for_nothing_fails_the_check_until_it_is_strict():
    for value, code in (("float(text in right)", 1), ("float(text == right)", 0)):
        write_reward(value)
        recipe = recipes.load(make({}, model="builtin:addition", train=SUMS[:100], test=SUMS[100:], rewards="paid.py"))
        assert (recipe.eval.prompts, recipe.eval.completions) == (300, 1)
        assert ("an empty completion earns 1.00" in command("p2prl env check RECIPE --trust-code", code)) == code


def wins(completions, answer, **columns):
    scores = [float(text.strip() == right) for text, right in zip(completions, answer, strict=True)]
    return [sum(own > other for other in scores) / len(scores) for own in scores]


def train_to(last, recipe=None):
    with p2prl.start(recipe, home="home", config=LOCAL, trust_code=True) as node:
        node.wait_for_version(last)
    return node


def test_a_ranking_is_left_to_learn_and_the_advised_measure_gives_a_verdict():
    task = {"train": rows("w4"), "test": rows("w4", count=24, first=130), "rewards": [wins, accuracy]}
    settings = QUICK | {"learner.last_version": 16, "reward.weights": [1, 0]}
    node = train_to(16, make(settings, model=markov_model({START: {4: 1, 5: 1}}), **task))
    report = node.report()
    finding = next(each for each in report.findings if each.code == "reward_relative")
    assert report.verdict == "unknown" and not any(row.get("recoveries") for row in node.metrics())
    assert node.metrics()[-1]["eval_reward/accuracy"] > node.metrics()[0]["eval_reward/accuracy"] + 0.15
    assert "may not be the best" in command("p2prl export kept --best", with_errors=True)
    command(finding.command)
    report = train_to(24).report()
    assert report.verdict == "improved" and "reward_relative" not in [each.code for each in report.findings]


@pytest.mark.long
def test_exploring_is_turned_off_where_wrong_labels_make_it_cost_accuracy():
    task = {"train": rows(*["w4"] * 4, "w5"), "rewards": accuracy, "model": markov_model({START: {4: 4, 5: 1}})}
    settings = QUICK | {"learner.learning_rate": 0.02, "learner.groups_per_step": 8, "eval.prompts": 0}
    with p2prl.start(make(settings, **task), home="home", config=LOCAL, trust_code=True) as node:
        # The advice waits while the reward may be rising, and noise makes a flat reward seem to rise at some steps.
        for step in range(60, 120, 3):
            node.wait_for_version(step)
            if advice := [each.command for each in node.report().findings if each.code == "exploring_costs"]:
                break
    assert advice
    end = node.metrics()[-1]["step"]
    command(*advice)
    rewards = [row["reward"] for row in train_to(end + 60).metrics() if "reward" in row]
    assert not any(each.metrics.get("explored_fraction") for each in read_versions(node.home).chain[-26:])
    # The worker repeats its rows about every 13 steps, so both windows have about the same share of wrong labels.
    assert fmean(rewards[end + 34 : end + 60]) > fmean(rewards[end - 52 : end]) + 0.04
