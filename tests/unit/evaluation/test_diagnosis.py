"""What the diagnosis says of drawn histories. `tests/e2e/test_report.py` follows its advice with real nodes."""

import random
from dataclasses import replace

import pytest

from p2prl.environments.display import DecodedGroup
from p2prl.evaluation import symptoms
from p2prl.evaluation.answers import count_answers
from p2prl.evaluation.curves.curve_table import CurveRow, CurveTable, Source
from p2prl.evaluation.curves.curve_writer import CurveWriter
from p2prl.evaluation.curves.curves import StepRecord
from p2prl.evaluation.details import Column, Details, set_column
from p2prl.evaluation.diagnosis import diagnose
from p2prl.evaluation.diagnosis.facts import FactReader, Recovery, RunFacts, Step, sampled_steps
from p2prl.evaluation.history import History
from p2prl.evaluation.results import Score
from p2prl.node.report import _with_verdict
from p2prl.recipe.sections import ObjectiveSection
from p2prl.runtime.database import MEMORY, Database
from p2prl.step_records import DEMONSTRATIONS, RewardLevels
from p2prl.telemetry.report import Report
from tests.drawn_runs import CODED, completion, drawn_run, drawn_score, false_alarms
from tests.successors import successor_of
from tests.unit.cli.homes import RECIPE

LIMIT = RECIPE.sampling.max_new_tokens


def found(run):
    return {each.code: each for each in diagnose(run)}


def steps(*phases):
    metrics = [each for count, each in phases for _ in range(count)]
    return [Step(number, {"groups": 8, **each}) for number, each in enumerate(metrics, 1)]


@pytest.mark.parametrize(
    ("phases", "first_steps"),
    [
        ([(5, {}), (63, {"equal_reward_groups": 8})], {}),
        ([(5, {}), (64, {"equal_reward_groups": 8})], {"standstill": 6}),
        ([(1, {}), (1, {"equal_reward_groups": 8}), (1, {"equal_reward_groups": 8, "at": 3600})], {"standstill": 2}),
        ([(1, {"reward_outliers": 1}), (4, {"clip_fraction": 0.8})], {"reward_outlier": 1, "mostly_clipped": 2}),
        ([(1, {"reward_outliers": 1}), (19, {"clip_fraction": 0.8}), (1, {})], {}),
        ([(8, {"entropy": 0.34}), (100, {"entropy": 0.05})], {"entropy_collapsed": 9}),
        ([(8, {"entropy": 6.0}), (100, {"entropy": 1.1, "reward": 0.5})], {}),
        ([(8, {"entropy": 0.34}), (100, {"equal_reward_groups": 7})], {"little_signal": 9}),
        ([(8, {"completion_length": 0.3 * LIMIT}), (4, {"completion_length": 0.7 * LIMIT})], {"lengths_grow": 9}),
        ([(4, {}), (4, {"truncated_fraction": 0.4, symptoms.SOLVED: 0.3})], {"many_truncated": 5}),
        ([(8, {"truncated_fraction": 1.0, symptoms.SOLVED: 0.3, symptoms.CUT_SOLVED: 0.3})], {}),
        ([(4, {}), (4, {"truncated_fraction": 0.9, symptoms.LOOPS: 0.8})], {"loops": 5}),
        ([(4, {}), (4, {symptoms.SAME: 1.0, symptoms.SOLVED: 0.6})], {"one_answer": 5}),
        ([(4, {}), (4, {symptoms.SAME: 1.0, symptoms.SOLVED: 1.0})], {}),
        ([(1, {"reward": 0.8}), (40, {"reward": 0.0, "truncated_fraction": 1.0})], {"reward_collapsed": 2}),
    ],
)
def test_each_sign_in_the_metrics_is_named_with_its_first_step_and_a_command(phases, first_steps):
    findings = diagnose(RunFacts(RECIPE, steps(*phases)))
    assert {each.code: each.first_step for each in findings} == first_steps
    assert all(each.command.startswith("p2prl ") and each.command in each.fix for each in findings)


@pytest.mark.parametrize(("shape", "code"), [((32, 8), "score_collapsed"), ((0, 0), "reward_collapsed")])
def test_a_collapse_is_found_and_a_recovery_ends_it(shape, code):
    *_, run = drawn_run(1000, lambda step: 1.0 if step < 100 else -3.0, 130, shape)
    assert {each.code: each.first_step for each in diagnose(run)} == {code: pytest.approx(100, abs=3)}
    (recovered,) = diagnose(replace(run, recoveries=[Recovery(130, 80)]))
    assert recovered.code == "recovered" and "version 80" in recovered.message


def test_harder_training_prompts_are_no_collapse():
    *_, run = drawn_run(1000, lambda step: 1.0, 130)
    assert not diagnose(replace(run, steps=steps((90, {"reward": 0.8}), (40, {"reward": 0.2}))))


def test_a_decline_within_the_scores_own_errors_is_found_in_pairs():
    rng = random.Random(0)
    scores = {step: drawn_score(rng, [0, 1, chance] * 11, 8) for step, chance in ((0, 0.6), (10, 0.3), (20, 0.0))}
    assert scores[0].reward - scores[20].reward < 3 * scores[20].error
    (finding,) = diagnose(RunFacts(RECIPE, steps((8, {"reward": 0.4}), (12, {"reward": 1.0})), scores))
    assert "training reward rose" in finding.message and "--version 0" in finding.command
    again = RunFacts(RECIPE, steps((8, {"reward": 0.4}), (8, {"reward": 1.0}), (4, {"reward": 0.4})), scores)
    again = replace(again, scores={0: scores[0], 19: scores[10], 20: scores[20]}, recoveries=[Recovery(17, 0)])
    assert "overfits" in next(each.fix for each in diagnose(again) if each.code == "score_collapsed")


@pytest.mark.parametrize(("before", "after", "is_named"), [(0.6, 0.0, True), (-0.01, -0.05, False), (0.0, -0.5, True)])
def test_a_function_that_is_given_up_is_named_without_evaluations_too(before, after, is_named):
    phases = [
        (30, {"reward": own + other, "reward/right": own, "reward/tidy": other})
        for own, other in ((before, 0), (after, 1))
    ]
    assert list(found(RunFacts(CODED, steps(*phases)))) == ["function_fell"] * is_named


def test_another_test_set_is_watched():
    recipe = successor_of(RECIPE, eval={"sets": [{"name": "addition"}]})
    scores = {
        step: Score(0.5, 0.05, sets=(mean,), details=Details({set_column(0): Column((mean,) * 32, 0.05, 0.03)}))
        for step, mean in ((0, 0.7), (20, 0.3))
    }
    assert list(found(RunFacts(recipe, (), scores, History(scores)))) == ["set_fell"]


def answered(references, policy):
    def group(index, answer):
        text = f"Case {index} is a hard one. <answer>{answer}</answer>"
        return DecodedGroup(index, str(index), (completion(text, right=float(answer == references[index]), tidy=1.0),))

    groups = [group(index, policy(each)) for index, each in enumerate(references)]
    return Score(0.5, 0.1, details=Details(answers=count_answers(CODED, groups, dict(enumerate(references)))))


@pytest.mark.parametrize(
    ("references", "policy", "code", "named"),
    [
        (["yes", "yes", "no"] * 10, lambda right: "yes", "one_answer", "'yes'"),
        ([*"ABCD"] * 8, lambda right: "C", "one_answer", "'C'"),
        ([*map(str, range(30))], lambda right: "12", "one_answer", "'12'"),
        (["car", "home", "work"] * 10, lambda right: right.replace("car", "home"), "label_never_right", "'car'"),
        (["yes"] * 57 + ["no"] * 3, str, None, ""),
        (["12"] * 30, str, None, ""),
    ],
)
def test_answers_are_read_from_completions_that_all_differ(references, policy, code, named):
    scores = {0: answered(references, str)} | dict.fromkeys((20, 40, 60), answered(references, policy))
    findings = diagnose(RunFacts(CODED, (), scores))
    assert [(each.code, each.first_step, named in each.message) for each in findings] == [(code, 20, True)] * bool(code)


def test_a_short_run_that_ends_without_a_label_says_so():
    references = ["car", "home", "work"] * 10
    last = answered(references, lambda right: right.replace("car", "home"))
    run = RunFacts(CODED, (), {0: answered(references, str), 15: last})
    assert not found(run)
    assert list(found(replace(run, is_finished=True))) == ["label_never_right"]
    assert not found(replace(run, is_finished=True, steps=steps((20, {}))))  # The last version has no score yet.


@pytest.mark.parametrize(
    ("labels", "form"), [("12345", "{}/5"), ("12345", "From 1 to 5, it is {}"), ("好中差劣优", "这条评论是{}评")]
)
@pytest.mark.parametrize("reward", [lambda miss: float(not miss), lambda miss: 1 - miss / 4, lambda miss: -miss])
def test_label_scores_do_not_depend_on_the_form_of_answers_and_rewards(labels, form, reward):
    def group(index):
        given = (0, 1, 3, 3, 0)[index % 5]
        answer = completion(form.format(labels[given]), right=reward(abs(given - index % 5)), tidy=1.0)
        return DecodedGroup(index, str(index), (answer,))

    answers = count_answers(CODED, [*map(group, range(30))], dict(enumerate(labels * 6)))
    assert [each.right for each in answers.labels] == [1, 1, 0, 1, 0] and answers.share == 0.4


@pytest.mark.parametrize("reward", [0.0, 1.0])
def test_equal_rewards_that_disagree_with_the_texts_give_no_label_scores(reward):
    texts = ["yes or no? <a>yes</a> no doubt", "yes or no? <a>no</a> no doubt"] * 15
    groups = [
        DecodedGroup(index, str(index), (completion(text, right=reward, tidy=reward),))
        for index, text in enumerate(texts)
    ]
    answers = count_answers(CODED, groups, dict(enumerate(["yes", "no"] * 15)))
    assert not answers.labels and (answers.share == 0.5 or not reward)


@pytest.mark.parametrize("period", [1, 12, 150])
def test_a_loop_is_found_after_any_beginning(period):
    assert symptoms.is_loop([*range(2000), *[*range(period)] * 16])
    assert not symptoms.is_loop(random.Random(period).choices(range(12), k=2000))


def test_a_long_run_costs_few_rows_and_its_recoveries_are_found():
    database = Database(MEMORY)
    writer = CurveWriter(database, RECIPE)
    for step in {*sampled_steps(1, 100_000), 100_001, *range(49_400, 50_600)}:
        metrics = {"recoveries": float(step >= 50_003)} | ({"restored_step": 49_900.0} if step == 50_003 else {})
        writer.put(CurveRow(StepRecord(step, metrics=metrics), Source.VERIFIED))
    read = []

    def query(sql, values):
        read.extend(rows := database.run(sql, values))
        return rows

    reader = FactReader(RECIPE, CurveTable(query, RECIPE.swarm_id))
    for last, most in ((100_000, 330), (100_001, 20)):
        read.clear()
        assert reader.read(last, History(), {}).recoveries == [(50_003, 49_900)] and len(read) < most
    database.close()


@pytest.mark.long
def test_at_most_one_of_twenty_healthy_runs_gets_a_finding():
    assert sum(bool(false_alarms(seed)) for seed in range(1000, 1020)) <= 1


def without_references(policy, pays=float):
    """Every eighth message is spam, which only the reward function knows."""
    labels = ["spam" if number % 8 == 0 else "fine" for number in range(64)]
    groups = [
        DecodedGroup(index, str(index), (completion(policy(label), right=pays(policy(label) == label)),) * 2)
        for index, label in enumerate(labels)
    ]
    score = Score(0.5, 0.1, details=Details(answers=count_answers(CODED, groups, dict.fromkeys(range(64), ""))))
    return found(RunFacts(CODED, scores=dict.fromkeys((0, 20, 40), score)))


@pytest.mark.parametrize("pays", [float, lambda right: right - 1.0, lambda right: 100.0 * right])
def test_without_references_the_rewards_say_whether_a_common_answer_is_right(pays):
    assert not without_references(lambda label: label, pays)
    assert "88% of the prompts" in without_references(lambda label: "fine", pays)["one_answer"].message


def test_one_answer_that_always_earns_the_same_is_named_without_made_up_evidence():
    assert without_references(lambda label: "fine", lambda right: 1.0)["one_answer"].message.endswith("give 'fine'")


@pytest.mark.parametrize(
    ("num_steps", "is_finished", "is_named"), [(2, True, True), (2, False, False), (8, False, True)]
)
def test_a_run_that_never_earns_a_reward_is_told_how_to_start(num_steps, is_finished, is_named):
    run = RunFacts(RECIPE, steps((num_steps, {"equal_reward_groups": 8, "reward": 0.0})), is_finished=is_finished)
    assert ["--demonstrations" in each.fix for each in diagnose(run)] == [True] * is_named


@pytest.mark.parametrize(
    ("levels", "codes"),
    [
        (RewardLevels(absolute=frozenset({"right", "tidy"})), ["reward_collapsed"]),
        (RewardLevels(comparing=frozenset({"right"})), ["reward_relative"]),
        (RewardLevels(), ["reward_collapsed", "reward_may_be_relative"]),
    ],
)
def test_a_falling_reward_is_a_collapse_only_if_it_may_be_absolute(levels, codes):
    stated = levels.in_metrics(CODED.reward.functions) | {"varying_functions": 3}
    phases = [(30, {"reward": value, "reward/right": value, **stated}) for value in (0.3, 0.0)]
    findings = found(RunFacts(CODED, steps(*phases)))
    assert list(findings) == codes
    assert ("p2prl answers` first" in findings[codes[0]].fix) == (levels == RewardLevels())


@pytest.mark.parametrize("explore", [0, 2])
def test_a_relative_reward_costs_the_exploring_only_of_a_recipe_that_explores(explore):
    recipe = CODED.model_copy(update={"objective": ObjectiveSection(name="gepo_explore", options={"explore": explore})})
    stated = RewardLevels(comparing=frozenset({"right"})).in_metrics(CODED.reward.functions)
    run = RunFacts(recipe, steps((30, {"explored_fraction": 0.0, "varying_functions": 3, **stated})))
    assert ("exploring" in found(run)["reward_relative"].message) == bool(explore)


@pytest.mark.parametrize(
    ("gain", "equal_groups", "is_named"),
    [(0.0, 4, True), (0.002, 4, False), (0.0, 6, False)],
    ids=["noisy", "learns", "sure"],
)
def test_exploring_is_blamed_only_if_it_keeps_a_model_unsure_without_a_gain(gain, equal_groups, is_named):
    metrics = {"explored_fraction": 0.06, "equal_reward_groups": equal_groups}
    phases = [(1, {"reward": 0.6 + gain * step + 0.05 * (-1) ** step, **metrics}) for step in range(120)]
    assert ("exploring_costs" in found(RunFacts(RECIPE, steps(*phases)))) == is_named
    turned_off = RECIPE.model_copy(update={"objective": ObjectiveSection(name="gepo_explore", options={"explore": 0})})
    assert "exploring_costs" not in found(RunFacts(turned_off, steps(*phases)))


FAILING = {"equal_reward_groups": 7, "reward": 0.02}


@pytest.mark.parametrize(
    ("phases", "codes"),
    [
        ([(8, FAILING)], ["warm_start_weak"]),
        ([(120, FAILING)], ["warm_start_weak"]),
        ([(7, FAILING)], []),
        ([(8, FAILING), (8, {"equal_reward_groups": 6, "reward": 0.15})], []),
        ([(8, {"equal_reward_groups": 7, "reward": 0.5})], []),
        ([(8, {"equal_reward_groups": 8})], ["standstill"]),
        ([(8, FAILING | {"truncated_fraction": 0.98})], ["many_truncated"]),
        ([(1, {"equal_reward_groups": 8}), (7, FAILING | {"reward": -0.02, "reward_low": -1, "reward_high": 0})], []),
    ],
)
def test_a_warm_start_after_which_nearly_all_fails_is_named_soon(phases, codes):
    recipe = successor_of(RECIPE, warm_start={"hash": "0" * 64, "epochs": 2})
    findings = found(RunFacts(recipe, steps((1, {DEMONSTRATIONS: 64}), *phases)))
    assert list(findings) == codes
    if weak := findings.get("warm_start_weak"):
        assert weak.command == "p2prl recipe continue --version 0 --set warm_start.epochs=4"


def test_a_weak_warm_start_with_the_most_epochs_needs_more_demonstrations():
    recipe = successor_of(RECIPE, warm_start={"hash": "0" * 64, "epochs": 100})
    weak = found(RunFacts(recipe, steps((1, {DEMONSTRATIONS: 64}), (8, FAILING))))["warm_start_weak"]
    assert weak.command == "p2prl recipe continue --version 0 --demonstrations FILE"


@pytest.mark.parametrize(("rate", "advised"), [("auto", 1e-4), (1.2e-3, 2.4e-5)])
def test_only_a_constant_rate_is_cut_by_far_after_an_early_fall(rate, advised):
    history = steps((1, {"reward": 0.8, "automatic_lr": 3e-4}), (40, {"reward": 0.0}))
    run = RunFacts(successor_of(RECIPE, learner={"learning_rate": rate}), history)
    assert f"learner.learning_rate={advised:g}" in found(run)["reward_collapsed"].command.split()


def test_a_report_that_calls_a_run_worse_has_a_finding_although_the_node_gave_no_warning():
    run = RunFacts(RECIPE, scores={0: Score(0.133, 0.025), 20: Score(0.047, 0.02)})
    assert not found(run)
    report = _with_verdict(Report(name="a", id="", step=20, is_finished=False, measure="held-out reward"), run)
    assert report.verdict == "worse" and "recipe continue --version 0 --set" in report.findings[0].command
