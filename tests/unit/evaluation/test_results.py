"""Several nodes' scores of a version become one, which travels in manifests."""

import math

import pytest

from p2prl.evaluation.results import MAX_NODES, Evaluations, Score


def scored(*rewards: float, step: int = 20, num_sets: int = 0) -> Evaluations:
    found = Evaluations(num_sets)
    for number, reward in enumerate(rewards):
        found.take(f"node {number}", step, Score(reward, 0.02, (0.1,) * num_sets), step)
    return found


def test_one_false_score_among_three_changes_little() -> None:
    newest = scored(0.70, 1.0, 0.72).newest
    assert newest is not None
    assert (newest.score.reward, newest.num_nodes) == (0.72, 3)
    assert newest.spread == pytest.approx(0.3), "but everybody sees that the nodes disagree"


def test_a_node_has_one_score_and_few_nodes_count() -> None:
    found = scored(0.5, 0.5, 0.5)
    for _ in range(5):
        found.take("node 0", 20, Score(0.9), 20)
    assert found.newest is not None and (found.newest.num_nodes, found.newest.score.reward) == (3, 0.5)
    many = scored(*[0.5] * 100).newest
    assert many is not None and many.num_nodes == MAX_NODES


def test_a_late_score_of_an_older_version_is_dropped_unless_the_swarm_went_back() -> None:
    found = scored(0.5, step=40)
    found.take("late", 20, Score(0.9), 45)
    assert found.newest is not None and found.newest.step == 40
    found.take("late", 20, Score(0.9), 25)
    assert (found.newest.step, found.newest.score.reward) == (20, 0.9)


def test_manifests_tell_the_next_leader_all_that_is_known() -> None:
    first = scored(0.3, 0.4, 0.5, step=0, num_sets=1)
    first.take("node 0", 20, Score(0.8, 0.01, (0.2,)), 20)
    heir = Evaluations(1)
    heir.read(first.metrics())
    assert heir.newest == first.newest and heir.base == Score(0.4, sets=(0.1,))
    assert heir.metrics() == first.metrics()


def test_numbers_of_other_learners_may_be_anything() -> None:
    found = Evaluations(0)
    for metrics in ({}, {"eval_reward": math.nan, "eval_step": 1.0}, {"eval_reward": 0.5, "eval_step": math.inf}):
        found.read(metrics)
    assert found.newest is None and found.metrics() == {}
    found.read({"eval_reward": 0.5, "eval_step": 20.0})  # of a release before 0.2
    assert found.newest is not None and found.newest.num_nodes == 1


def test_scores_for_other_sets_are_dropped() -> None:
    found = Evaluations(1)
    found.take("old", 20, Score(0.5), 20)
    assert found.newest is None


def test_a_set_that_some_nodes_can_not_try_has_the_score_of_the_others() -> None:
    found = Evaluations(2)
    found.take("has none", 20, Score(0.4, 0.1, (None, None)), 20)
    found.take("has one", 20, Score(0.6, 0.1, (0.2, None)), 20)
    assert found.newest is not None and found.newest.score == Score(0.5, 0.1, (0.2, None))
    heir = Evaluations(2)
    heir.read(found.metrics())
    assert heir.newest == found.newest
