"""A volunteer is told how the model has changed since they joined, and never across judges."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from p2prl.cli.node.credit import _describe_achievement
from p2prl.environments.display import DecodedCompletion, DecodedGroup, TrainedSample, Turn
from p2prl.evaluation.results import Evaluations, Score
from p2prl.node.achievement import Achievement, ProgressLog, most_improved
from p2prl.records import Version
from p2prl.telemetry.status import GivenStatus
from tests.successors import successor_of


@pytest.fixture
def run(stores):
    """Return a function that scores a version and gives the sentence, on a node that restarts each time."""
    results = Evaluations(0)

    def scored(step, reward, head=None):
        results.forget_newest()
        results.take("leader", step, Score(reward, 0.02), step)
        leadership = SimpleNamespace(leader="leader", newest=Version(1, head or step, bytes(32)))
        achievement = Achievement(scored.context, leadership, results)
        achievement.update()
        return achievement.text()

    scored.results = results
    scored.context = stores.context
    return scored


def test_the_score_is_held_against_that_at_joining(run):
    assert not run(0, 0.2, head=500), "a newcomer that is still catching up"
    assert not run(500, 0.693)
    assert "has not clearly changed" in run(520, 0.71)
    assert run(540, 0.985).startswith("since you joined, the model has improved") and "69 to 98 out" in run(540, 0.985)
    assert "worse" in run(560, 0.4)


def test_another_judge_or_a_rollback_begins_anew(run):
    run(100, 0.5)
    run.results.change_judge(110)
    assert not run(120, 0.9)
    assert run(140, 1.0).startswith("since version 120")
    run.results.change_judge(0)
    run(100, 0.5)
    assert not run(60, 0.3) and "30 to 50" in run(80, 0.5)


def test_the_gain_of_a_warm_start_is_not_the_volunteers(run):
    run.context = replace(run.context, recipe=successor_of(run.context.recipe, warm_start={"hash": "0" * 64}))
    assert not run(0, 0.0) and not run(1, 0.4)
    assert run(20, 0.2).startswith("since version 1, the model has become worse") and "40 to 20" in run(20, 0.2)


def test_the_example_is_the_prompt_that_gained_most():
    def sample(step, prompt, *rewards):
        answers = tuple(DecodedCompletion((Turn(f"worth {each}"),), each, "", 1, "stop") for each in rewards)
        return TrainedSample(step=step, reward_mean=sum(rewards) / len(rewards), shown=DecodedGroup(0, prompt, answers))

    pairs = [sample(0, "easy", 1.0), sample(40, "easy", 1.0), sample(0, "hard", 1.0, 0.0, 0.0), sample(40, "hard", 1.0)]
    shown = _describe_achievement("it has improved", most_improved(pairs))
    assert "hard\nBefore (version 0, reward 0):\n    worth 0.0\nNow (version 40, reward 1):\n    worth 1.0" in shown
    assert most_improved(pairs[:2]) is None, "nothing has improved"
    assert most_improved([sample(0, "hard", 0.0, 0.0), sample(40, "hard", 0.0, 1.0)]) is None, "both shown would fail"


def test_a_reward_on_another_scale_is_not_out_of_100(run):
    run(0, -0.5)
    assert run(20, 2.5).endswith("from -0.5 to 2.5")


def test_the_terminal_hears_news_soon_at_first_and_later_once_an_hour():
    log = ProgressLog(0.0)
    assert not log.next_line(GivenStatus(use="pending"), 5.0)
    assert log.next_line(GivenStatus(use="used"), 10.0) == "your work is used"
    assert not log.next_line(GivenStatus(use="used"), 30.0), "no news"
    assert log.next_line(GivenStatus(use="used", achievement="better"), 40.0) == "your work is used; better"
    told_at = [at for at in range(50, 20_000, 10) if log.next_line(GivenStatus(achievement=str(at)), at)]
    assert told_at == [80, 160, 320, 640, 1280, 2560, 5120, 8720, 12320, 15920, 19520]
