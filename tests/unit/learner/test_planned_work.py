"""The plan of a shared step counts work for exactly the groups that the trainer learns from."""

import pytest

from p2prl.learner.committee.shared_step import gradient_work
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
    step = StepInput(groups, (b"mixed", b"failed", b"solved"), ((0,),) * 3, factories.BASE, 1, 1.0, mean_reward=0.5)
    work = gradient_work(step, declared)
    assert [work.get(name, 0) / work[b"mixed"] for name in (b"failed", b"solved")] == expected
