"""The plan of a shared step counts a backward pass for exactly the groups that the trainer learns from."""

import pytest

from p2prl.learner.committee.shared_step import work_of
from p2prl.learning_signal import EqualRewards
from p2prl.records import StepInput
from tests import factories


@pytest.mark.parametrize(
    ("declared", "expected"),
    [
        (EqualRewards(), [False, False]),
        (EqualRewards(short_failures=True), [True, False]),
        (EqualRewards(all=True), [True, True]),
    ],
)
def test_equal_rewards_cost_a_whole_gradient_if_the_objective_learns_from_them(declared, expected):
    groups = tuple(factories.group(rewards=each) for each in ((1.0, 0.0), (0.0, 0.0), (1.0, 1.0)))
    step = StepInput(groups, (bytes(32),) * 3, ((0,),) * 3, factories.BASE, 1, 1.0, mean_reward=0.5)
    mixed, failed, solved = (work_of(group, step, declared) for group in groups)
    assert [failed == mixed, solved == mixed] == expected
