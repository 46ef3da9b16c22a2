import math
from types import SimpleNamespace

import pytest

from p2prl import recipe as recipes
from p2prl.evaluation.collapse import has_lost, loss_of_collapse, may_have_collapsed
from p2prl.evaluation.details import TOTAL, Column, Details
from p2prl.evaluation.results import Score
from p2prl.operations.successor import _num_recoveries
from p2prl.step_records import Recoveries


def has_collapsed(recipe, first, best, later):
    return all(has_lost(recipe, best, each, loss_of_collapse(recipe, first, best, later)) for each in later)


@pytest.mark.parametrize(
    ("first", "best", "later", "error", "wanted"),
    [
        (0.2, 0.8, (0.4, 0.1), 0.02, True),
        (0.2, 0.8, (0.6, 0.1), 0.02, False),
        (0.2, 0.8, (0.49, 0.49), 0.02, False),
        (0.2, 0.8, (0.3, 0.3), 0.15, False),
        (-80, -20, (-70, -70), 2, True),
        (0.6, 0.61, (0.5, 0.5), 0.01, False),
        (0.6, 0.6, (0.1, 0.1), 0.01, True),
    ],
)
def test_a_collapse_has_clearly_lost_half_of_the_gain_each_time(first, best, later, error, wanted):
    recipe, _ = recipes.find("addition")
    assert (
        has_collapsed(recipe, Score(first, error), Score(best, error), [Score(each, error) for each in later]) == wanted
    )


@pytest.mark.parametrize("offset", [0, -0.6, -1])
def test_a_collapse_without_a_gain_is_the_same_for_negative_rewards(offset):
    def score(num_right):
        means = tuple(offset + (prompt < num_right) for prompt in range(1000))
        return Score(offset + num_right / 1000, 0.015, details=Details({TOTAL: Column(means, 0.015, 0.0)}))

    recipe, _ = recipes.find("addition")
    assert has_collapsed(recipe, score(600), score(600), [score(300)])
    assert not has_collapsed(recipe, score(600), score(600), [score(520)])


def test_a_fall_from_a_low_score_is_suspected_although_few_prompts_cannot_prove_it():
    recipe, _ = recipes.find("addition")
    best, later, dip = (Score(reward, 0.028) for reward in (0.133, 0.047, 0.11))
    assert may_have_collapsed(recipe, best, best, [later]) and not has_collapsed(recipe, best, best, [later])
    assert not may_have_collapsed(recipe, best, best, [later, dip])


def test_a_new_best_allows_further_recoveries_but_restores_no_rate():
    state = Recoveries()
    for step in (10, 20, 30):
        assert state.allows(-0.5)
        state = Recoveries.of(state.after_restoring(step, -0.5).in_metrics(), step)
    assert not state.allows(-0.5) and state.allows(-0.4)
    state = state.after_restoring(40, -0.4)
    assert state.allows(-0.4) and state.rate_share == 1 / 16


def test_a_successor_of_a_public_swarm_inherits_no_more_recoveries_than_counted():
    recipe = recipes.find("addition")[0]
    public = recipe.model_copy(update={"learner": recipe.learner.model_copy(update={"founder": "a key"})})
    chain = [SimpleNamespace(metrics={"recoveries": 50, "recovery_step": 5}, version=SimpleNamespace(step=9))]
    assert _num_recoveries(SimpleNamespace(recipe=public, chain=chain), public) == 3


@pytest.mark.parametrize("false", [{"recoveries": -3}, {"recoveries": math.nan}, {"recovery_step": 11}])
def test_impossible_claims_neither_raise_the_rate_nor_drop_rollouts(false):
    assert Recoveries.of({"recoveries": 2, "recovery_step": 5} | false, step=10, inherited=1) == Recoveries(count=1)
