"""A node tells that nothing is learned."""

from p2prl.node.contribution import STANDSTILL_S, Standstill
from tests.unit.conftest import MakeStores
from tests.unit.learner.test_loop import TwoClocks


def test_an_hour_without_different_rewards_is_a_notice(open_node_stores: MakeStores) -> None:
    clock = TwoClocks()
    stores = open_node_stores(clock=clock)
    progress, notices = Standstill(stores.context), stores.context.log.notices
    progress.on_version({"equal_reward_groups": 4.0, "solved_groups": 0.0}, 4)
    assert "standstill" not in notices
    clock.now += STANDSTILL_S
    progress.on_version({"equal_reward_groups": 4.0, "solved_groups": 1.0}, 4)
    assert "easier tasks" in notices["standstill"].fix
    progress.on_version({"equal_reward_groups": 4.0, "solved_groups": 4.0, "reward_mean": 1.0}, 4)
    assert notices["standstill"].fix.startswith("the tasks are solved")
    progress.on_version({"equal_reward_groups": 4.0, "solved_groups": 4.0, "reward_mean": 0.5}, 4)
    assert notices["standstill"].fix.startswith("the reward is 0.50. If no completion can earn more")
    progress.on_version({"equal_reward_groups": 3.0, "solved_groups": 3.0}, 4)
    assert "standstill" not in notices
