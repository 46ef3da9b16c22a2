"""Predict how much faster a learner makes versions with workers that are as fast as itself. Pure."""

from typing import NamedTuple

from p2prl.leadership.pool_size import next_multiple
from p2prl.planning.machine import MachinePlan
from p2prl.recipe import Recipe


class SpeedUp(NamedTuple):
    num_workers: int
    factor: float
    version_s: float
    pool_size: int
    bottleneck: str  # generation or training


def predict(recipe: Recipe, plan: MachinePlan, num_workers: int) -> SpeedUp:
    """The plan's machine must be able to generate and to learn."""
    batch_s = plan.draw_s / num_workers  # between two plain batches of the workers
    pool_step_s = max(plan.pool_learn_s, plan.publish_s)
    multiple = next_multiple(1, pool_step_s / batch_s, recipe.max_pool_multiple)
    if multiple > 1:
        version_s = max(pool_step_s, multiple * batch_s)
        bottleneck = "training"
    else:  # the leader generates what is missing
        step_s = max(plan.learn_s, plan.publish_s)
        version_s = max(step_s, (plan.draw_s + plan.learn_s) / (num_workers + 1))
        bottleneck = "generation" if version_s > step_s else "training"
    factor = plan.alone_s / version_s
    return SpeedUp(num_workers, factor, version_s, multiple * recipe.sampling.group_size, bottleneck)
