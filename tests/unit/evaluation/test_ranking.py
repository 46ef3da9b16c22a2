"""Which scores can be compared, and what follows from them."""

import pytest

from p2prl.evaluation.diagnosis import diagnose
from p2prl.evaluation.diagnosis.facts import RunFacts
from p2prl.evaluation.history import History
from p2prl.evaluation.ranking import best_trained, comparable, measurements, plateau_since
from p2prl.evaluation.results import Evaluations, Score
from p2prl.evaluation.scores import Measurement
from p2prl.evaluation.statistics import estimate
from tests import factories
from tests.successors import successor_of
from tests.unit.cli.homes import RECIPE

CODED = successor_of(RECIPE, reward={"file": "r.py", "hash": "0" * 64, "functions": ["right", "tidy"]})


def history(rewards):
    return History({step: Score(reward, 0.03) for step, reward in dict(rewards).items()})


def best(*run):
    return best_trained(measurements(run[0][0], comparable(run)).values()).step


@pytest.mark.parametrize(
    ("change", "start_reward", "step"),
    [
        ({"learner": {"last_version": 30}}, 0.2, 5),
        ({"learner": {"last_version": 30}}, 0.5, 10),  # the same version scores otherwise: a schedule has moved
        ({"learner": {"learning_rate": 1e-5}}, 0.5, 5),
        ({"reward": {"hash": "1" * 64}}, 0.2, 20),
        ({"sampling": {"temperature": 0.5}}, 0.2, 20),
    ],
)
def test_the_best_version_survives_a_successor_that_measures_the_same(change, start_reward, step):
    successor = successor_of(CODED, factories.version(10), **change)
    earlier = history({5: 0.7, 10: 0.2, 15: 0.9})  # the successor has abandoned version 15
    assert best((successor, history({10: start_reward, 20: 0.3})), (CODED, earlier)) == step


@pytest.mark.parametrize(("best_by", "weights", "step"), [("", [], 2), ("right", [], 1), ("tidy", [1, -1], 1)])
def test_one_function_can_decide(best_by, weights, step):
    recipe = successor_of(CODED, eval={"best_by": best_by}, reward={"weights": weights})
    scores = {
        1: Score(0.8, functions={"right": 0.6, "tidy": 0.2}),
        2: Score(1.1, functions={"right": 0.1, "tidy": 1.0}),
    }
    assert best((recipe, History(scores))) == step


def test_only_losses_beyond_the_usual_ones_disqualify_a_score():
    scores = {1: Score(0.5, unscored=0.2), 2: Score(0.9, unscored=0.4), 3: Score(0.6, unscored=0.25)}
    assert best((CODED, History(scores))) == 3
    assert not History({1: Score(1.0, unscored=0.9)}).reliable()


@pytest.mark.parametrize(
    ("rewards", "codes"),
    [
        ([0.2 + 0.02 * step for step in range(20)], []),
        ([0.2, 0.5, 0.8, 0.75], []),
        ([0.2, 0.5, 0.8, 0.3], ["score_collapsed"]),
        ([0.2, 0.5, 0.8, *[0.77, 0.78] * 8], ["score_plateau"]),
    ],
)
def test_a_collapse_or_a_plateau_is_told_with_the_best_version(rewards, codes):
    scores = history(enumerate(rewards))
    problems = {each.code: (each.message, each.fix) for each in diagnose(RunFacts(RECIPE, (), scores.scores))}
    assert list(problems) == codes
    assert all("version 2," in message and "--best" in fix for message, fix in problems.values())


@pytest.mark.parametrize(
    "losses",
    [(0.3, 0.3, 0.0), (0.6, 0.6, 0.6), (0.0, 0.15, 0.15), (None, 0.4, 0.4)],
    ids=["a collapse loses none", "most rows get None", "a few more than the base", "the base's loss is not known"],
)
def test_losses_that_are_no_outage_leave_the_best_version_alone(losses):
    pairs = zip((0.5, 0.9, 0.1), losses, strict=True)
    scores = [Score(reward) if lost is None else Score(reward, 0.03, unscored=lost) for reward, lost in pairs]
    assert best((CODED, History(dict(enumerate(scores))))) == 1


def test_one_nodes_outage_does_not_spoil_the_score_of_another():
    results = Evaluations(0)
    results.take("leader", 4, Score(0.5, 0.03), 4)
    results.take("friend", 4, Score(1.0, 0.03, unscored=0.6), 4)
    assert results.newest.score == Score(0.5, 0.03)


@pytest.mark.parametrize(("prize", "prompts"), [(1.0, ["Begin."] * 32), (0.05, range(32))])
def test_a_fall_to_zero_is_a_collapse_in_a_game_and_at_a_small_scale(prize, prompts):
    rewards = ([prize] * 29 + [0.0] * 3, [0.0] * 32)
    scores = {step: Score(*estimate(each, prompts)) for step, each in enumerate(rewards)}
    assert [each.code for each in diagnose(RunFacts(RECIPE, (), scores))] == ["score_collapsed"]


def test_a_slow_and_steady_rise_is_no_plateau():
    assert plateau_since([Measurement(0.3 + step / 150, 0.08, step) for step in range(20)]) is None
