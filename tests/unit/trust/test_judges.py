"""Two judges differ when one pays more, and not when both are noisy."""

import random

import pytest

from p2prl.evaluation.scores import Head, Measurement, Scores
from p2prl.records import Version
from p2prl.trust.judges import disagree


@pytest.mark.parametrize(("scale", "shift", "least", "most"), [(1, 0, 0, 2), (10, 0, 980, 1000), (1, -0.3, 950, 1000)])
def test_a_bias_is_found_and_noise_is_not(scale, shift, least, most):
    source = random.Random(0)

    def compare():
        true = [source.random() for _ in range(32)]
        ours = [reward + source.gauss(0, 0.1) for reward in true]
        return disagree(ours, [scale * reward + shift + source.gauss(0, 0.1) for reward in true])

    assert least <= sum(compare() for _ in range(1000)) <= most


def test_equal_rewards_agree():
    assert not disagree([0.0] * 32, [0.0] * 32)


def test_another_judge_excuses_a_score_but_no_collapse():
    scores = Scores(1, 64)
    for step, reward in ((1, 0.8), (2, 0.0)):
        scores.measured(Head(bytes(32), Version(1, step, bytes(32)), "leader"), Measurement(reward, 0.01, step))
        scores.published(Measurement(8.0, 0.01, step), "leader")
    scores.excuse("leader")
    assert [each.head.version.step for each in scores.suspects] == [2]
