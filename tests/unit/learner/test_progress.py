"""A node tells that a step is computed, and that nothing is learned."""

from p2prl.learner.loop import STANDSTILL_S, Progress
from p2prl.node.parts import Parts
from tests.unit.conftest import MakeParts
from tests.unit.learner.test_loop import TwoClocks


def test_an_hour_without_different_rewards_is_a_notice(open_node_parts: MakeParts) -> None:
    clock = TwoClocks()
    parts = open_node_parts(clock=clock)
    progress, notices = Progress(parts.context), parts.context.log.notices
    progress.made({"equal_reward_groups": 4.0, "solved_groups": 0.0}, 4)
    assert "standstill" not in notices
    clock.now += STANDSTILL_S
    progress.made({"equal_reward_groups": 4.0, "solved_groups": 1.0}, 4)
    assert "easier tasks" in notices["standstill"].fix
    progress.made({"equal_reward_groups": 4.0, "solved_groups": 4.0, "reward_mean": 1.0}, 4)
    assert notices["standstill"].fix.startswith("the tasks are solved")
    progress.made({"equal_reward_groups": 4.0, "solved_groups": 4.0, "reward_mean": 0.5}, 4)
    assert notices["standstill"].fix.startswith("the reward is 0.50. If no answer can earn more")
    progress.made({"equal_reward_groups": 3.0, "solved_groups": 3.0}, 4)
    assert "standstill" not in notices


def test_a_step_under_way_is_known_also_when_it_fails(parts: Parts) -> None:
    progress, measures = Progress(parts.context), parts.context.measures
    try:
        with progress.step():
            assert measures.step_began_at is not None
            raise ValueError
    except ValueError:
        assert measures.step_began_at is None
